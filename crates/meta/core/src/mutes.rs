//! Temporarily muted health checks.

use cairn_proto::meta::{MuteHealthReply, MuteHealthRequest};
use cairn_types::Feature;

use crate::machine::{ApplyCtx, Machine};
use crate::refusal::{Outcome, Refusal};
use crate::{keys, record};

/// The codes of release 0.1.0, whose members refuse any other. This list never changes. Once the upgrade is finalized,
/// the member that proposes a mute checks its code, so a new health check needs no new cluster version.
pub(crate) const FIRST_CODES: &[&str] = &[
    "META_CLOCK_SKEW",
    "META_DOWN",
    "META_EVEN",
    "META_LEARNER",
    "META_RESTORED",
    "META_SINGLE",
    "NODE_FENCED",
    "NO_OSDS",
    "NO_POOLS",
    "OSDMAP_FLAGS",
    "OSD_DOWN",
    "OSD_FULL",
    "OSD_NEARFULL",
    "OSD_OUT",
    "OSD_SCRUB_ERRORS",
    "PG_AVAILABILITY",
    "PG_BACKFILL_FULL",
    "PG_DAMAGED",
    "PG_DEGRADED",
    "PG_MISPLACED",
    "POOL_NEAR_FULL",
    "POOL_SINGLE_HOST",
    "POOL_TOO_FEW_DOMAINS",
    "POOL_TOO_FEW_PGS",
    "SLOW_OPS",
];

pub(crate) fn check_code(code: &str, known: &[&str]) -> Result<(), Refusal> {
    if known.contains(&code) {
        return Ok(());
    }
    let message = format!("there is no health check `{}`", code.escape_debug());
    Err(Refusal::not_found(message).remedy(format!("the codes are {}", known.join(", "))))
}

impl Machine {
    pub(crate) fn mute_health(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &MuteHealthRequest,
    ) -> Outcome<MuteHealthReply> {
        let code = request.code.as_str();
        if !self.map.allows(Feature::MuteNewChecks) {
            check_code(code, FIRST_CODES)?;
        }
        if !request.unmute && request.until_s != 0 && request.until_s <= ctx.now_s {
            return Err(Refusal::invalid("the time until which it is to be muted has passed").into());
        }
        let mut mutes = self.mutes.clone();
        // Expired mutes are removed with the next change.
        mutes.until_s.retain(|_, until_s| *until_s == 0 || *until_s > ctx.now_s);
        match request.unmute {
            true => mutes.until_s.remove(code),
            false => mutes.until_s.insert(code.to_owned(), request.until_s),
        };
        if mutes != self.mutes {
            record::store(&mut ctx.state, keys::MUTES.to_vec(), &mutes);
            self.mutes = mutes;
        }
        Ok(MuteHealthReply {})
    }
}
