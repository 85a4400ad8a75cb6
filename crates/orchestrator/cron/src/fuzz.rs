//! Fuzz target for schedules.

use cairn_fuzz::Target;
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::Schedule;

#[test]
fn cron() {
    let seeds = ["*/10 * * * *", "0 3 1-5,20 jan-mar ?", "5/20 0-23/2 * * mon-fri", "@weekly"];
    let now = Timestamp::from_second(1_700_000_000).unwrap();
    Target::new("cron", seeds).words(&["*", "/", "-", ",", "0", "31", "59", "feb", "sun"]).run(|input| {
        let schedule = Schedule::parse(cairn_fuzz::text(input)?)?;
        if let Some(next) = schedule.next(now, &TimeZone::UTC) {
            assert!(next > now);
            assert_eq!(schedule.latest(now, next, &TimeZone::UTC), Some(next));
        }
        Ok(())
    });
}
