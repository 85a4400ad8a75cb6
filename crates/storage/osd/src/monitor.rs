//! The disk monitor. It probes the disk and the filesystem under it, starts growth and trim rounds, and raises the OSD's
//! health conditions. It wakes together with the idle report, and wakes the loop only when there is work.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_disk::{Disk, Error, HostSpace, Probe};
use cairn_meta_client::{MapWatch, MetaClient, conditions};
use cairn_proto::meta::{ConditionKind, GrowOsdRequest};
use cairn_store::{MAX_GROWN_LEN, Store};
use cairn_types::peer::Room;
use cairn_types::{Feature, Incarnation, NotFinalized, OsdId};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::control::{ControlEvent, IDLE_REPORT_MS, Inbox};
use crate::disk_io::DiskIo;
use crate::shard;

const MIB: u64 = 1 << 20;
/// How long `OSD_DISK_ERROR` stays after the last error.
const ERROR_HOLD: Duration = Duration::from_secs(60);
/// Free space is reported in steps of this many MiB, so that the detail seldom changes.
const FREE_STEP_MIB: u64 = 16;

/// What the loop publishes for the monitor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskState {
    device_len: u64,
    capacity: u64,
    /// Writes are refused or wait because the storage under the disk has no space.
    host_full: bool,
    wants_trim: bool,
    last_error: Option<(Instant, Error)>,
}

impl DiskState {
    pub(crate) fn of(store: &Store, disk_io: &DiskIo, room: Room) -> Self {
        Self {
            device_len: store.device_len(),
            capacity: store.usage().capacity,
            host_full: disk_io.is_stalled() || (room < Room::ForData && store.host_is_full()),
            wants_trim: store.wants_trim(),
            last_error: disk_io.last_error(),
        }
    }
}

/// The detail text of each active condition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Findings {
    nearfull: Option<String>,
    full: Option<String>,
    error: Option<String>,
    unused: Option<String>,
}

/// One round's inputs.
struct Observation<'a> {
    device: &'a Path,
    state: &'a DiskState,
    probe: &'a Result<Probe, Error>,
    /// `None` until the first map arrives.
    may_grow: Option<bool>,
    now: Instant,
}

impl Observation<'_> {
    fn findings(&self, previous: &Findings) -> Findings {
        let (path, state) = (self.device.display(), self.state);
        let probe = self.probe.as_ref().ok();
        let host = probe.and_then(|probe| probe.host);
        let free = |host: HostSpace| {
            let limit = (host.available / MIB / FREE_STEP_MIB + 1) * FREE_STEP_MIB;
            format!("less than {limit} MiB of {} MiB is free on the filesystem of {path}", host.total / MIB)
        };
        let full = state.host_full.then(|| match host {
            Some(host) if is_nearfull(host, true) => format!("writes wait for space: {}", free(host)),
            _ => format!("writes wait for space: the filesystem, quota or thin pool under {path} is full"),
        });
        let nearfull = host.filter(|host| full.is_none() && is_nearfull(*host, previous.nearfull.is_some())).map(free);
        let recent = state.last_error.as_ref().filter(|(at, _)| self.now.saturating_duration_since(*at) < ERROR_HOLD);
        let error = self.probe.as_ref().err().or(recent.map(|(_, error)| error));
        let unused = probe.filter(|probe| probe.len > state.device_len).and_then(|probe| {
            let reason = match self.may_grow? {
                _ if state.device_len >= MAX_GROWN_LEN => {
                    format!("an OSD grows to at most {} TiB", MAX_GROWN_LEN >> 40)
                }
                false => format!("to use the rest, {}", NotFinalized::REMEDY),
                true => return None,
            };
            let (len, used) = (probe.len / MIB, state.device_len / MIB);
            Some(format!("{path} has grown to {len} MiB and the OSD uses {used} MiB; {reason}"))
        });
        Findings { nearfull, full, error: error.map(|error| error_detail(self.device, error)), unused }
    }

    /// The events to send to the event loop.
    fn control_events(&self) -> impl Iterator<Item = ControlEvent> + use<> {
        let (state, probe) = (self.state, self.probe.as_ref().ok());
        let grown = |len: u64| self.may_grow == Some(true) && len.min(MAX_GROWN_LEN) > state.device_len;
        let resized = probe.map(|probe| probe.len).filter(|len| *len < state.device_len || grown(*len));
        let trim = state.wants_trim && probe.is_some_and(|probe| probe.thin);
        let tick = (trim || state.host_full).then_some(ControlEvent::DiskTick { trim });
        resized.map(ControlEvent::DiskResized).into_iter().chain(tick)
    }
}

/// Less than 5 % is free (at least 64 MiB, at most 2 GiB), and the file can still need more than that. A condition
/// that is `raised` clears at a limit that is a quarter higher.
fn is_nearfull(host: HostSpace, raised: bool) -> bool {
    let limit = (host.total / 20).clamp(64 * MIB, 2048 * MIB);
    host.available < host.unallocated.min(if raised { limit + limit / 4 } else { limit })
}

/// Describes the error without its offset, which changes with every error.
fn error_detail(device: &Path, error: &Error) -> String {
    match error {
        Error::Io { op, errno, .. } => format!("{op} failed with {errno} on {}", device.display()),
        error => format!("{error} on {}", device.display()),
    }
}

/// Reports the disk error that ended a start.
pub(crate) fn raise_start_error(osd: Option<OsdId>, device: &Path, error: &Error) {
    let subject = osd.map_or_else(|| device.display().to_string(), |osd| osd.to_string());
    if error.is_no_space() {
        let detail = format!("the OSD cannot start: no space is free on the storage under {}", device.display());
        conditions::raise(ConditionKind::OsdHostFull, &subject, &detail);
    } else {
        let detail = format!("the OSD cannot start: {}", error_detail(device, error));
        conditions::raise(ConditionKind::OsdDiskError, &subject, &detail);
    }
}

/// The monitor of one OSD's disk.
pub(crate) struct Monitor {
    pub(crate) osd: OsdId,
    pub(crate) incarnation: Incarnation,
    pub(crate) device: PathBuf,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) state: watch::Receiver<DiskState>,
    pub(crate) maps: MapWatch,
    pub(crate) client: MetaClient,
    pub(crate) inbox: Arc<Inbox>,
}

impl Monitor {
    /// Runs until it is aborted.
    pub(crate) async fn run(mut self) {
        // An earlier attempt to start may have raised it.
        conditions::clear(ConditionKind::OsdHostFull, &self.osd.to_string());
        let (mut published, mut reports) = (Findings::default(), JoinSet::new());
        loop {
            let (state, map) = (self.state.borrow().clone(), Arc::clone(&self.maps.borrow()));
            let known = map.osds.get(&self.osd);
            let may_grow = known.map(|_| map.allows(Feature::GrowingOsds));
            let probe = self.disk.probe();
            let seen =
                Observation { device: &self.device, state: &state, probe: &probe, may_grow, now: Instant::now() };
            seen.control_events().for_each(|control_event| self.inbox.put(control_event));
            let findings = seen.findings(&published);
            self.publish(&published, &findings);
            published = findings;
            while reports.try_join_next().is_some() {}
            if may_grow == Some(true) && reports.is_empty() && known.is_some_and(|osd| osd.capacity < state.capacity) {
                reports.spawn(self.report_capacity(state.capacity));
            }
            drop(map);
            self.next_round(state.capacity, may_grow.is_some()).await;
        }
    }

    /// Waits for the idle report's time, for the store to grow, or for the first map.
    async fn next_round(&mut self, capacity: u64, has_map: bool) {
        let now = shard::now();
        tokio::select! {
            () = tokio::time::sleep(Duration::from_nanos(now.next_whole_ms(IDLE_REPORT_MS).0 - now.0)) => {}
            true = async { self.state.wait_for(|state| state.capacity != capacity).await.is_ok() } => {}
            Ok(()) = self.maps.changed(), if !has_map => {}
        }
    }

    /// Repeated in each round until the map has the capacity.
    fn report_capacity(&self, capacity: u64) -> impl Future<Output = ()> + use<> {
        let request = GrowOsdRequest { mutation: None, id: self.osd.0, incarnation: self.incarnation.0, capacity };
        let client = self.client.clone();
        async move {
            match client.grow_osd(request).await {
                Ok(_) => tracing::info!(capacity_bytes = capacity, "the OSD has grown with its disk"),
                Err(error) => {
                    tracing::warn!(
                        %error, capacity_bytes = capacity,
                        "cannot report the OSD's new capacity to the metadata service; retrying"
                    )
                }
            }
        }
    }

    fn publish(&self, old: &Findings, new: &Findings) {
        let kinds = [
            (ConditionKind::OsdHostNearfull, &old.nearfull, &new.nearfull),
            (ConditionKind::OsdHostFull, &old.full, &new.full),
            (ConditionKind::OsdDiskError, &old.error, &new.error),
            (ConditionKind::OsdDiskUnused, &old.unused, &new.unused),
        ];
        for (kind, old, new) in kinds.into_iter().filter(|(_, old, new)| old != new) {
            let subject = self.osd.to_string();
            match new {
                Some(detail) => conditions::raise(kind, &subject, detail),
                None => conditions::clear(kind, &subject),
            }
            match (old, new) {
                (None, Some(detail)) => {
                    tracing::warn!(?kind, %detail, "disk condition raised: this OSD's disk has a problem")
                }
                (_, None) => tracing::info!(?kind, "disk condition cleared: this problem of the OSD's disk has ended"),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    const GIB: u64 = 1 << 30;

    fn state() -> DiskState {
        DiskState { device_len: 4 * GIB, ..DiskState::default() }
    }

    fn thin(available: u64) -> Result<Probe, Error> {
        Ok(Probe { len: 4 * GIB, thin: true, host: Some(HostSpace { total: 10 * GIB, available, unallocated: GIB }) })
    }

    fn observe<'a>(state: &'a DiskState, probe: &'a Result<Probe, Error>) -> Observation<'a> {
        Observation { device: Path::new("/data/osd.img"), state, probe, may_grow: Some(true), now: Instant::now() }
    }

    #[test]
    fn a_filling_host_is_nearfull_and_then_full() {
        let find = |state, available, previous: &Findings| observe(&state, &thin(available)).findings(previous);
        let none = Findings::default();
        assert_eq!(find(state(), 512 * MIB, &none), none);
        let low = find(state(), 500 * MIB, &none);
        let detail = "less than 512 MiB of 10240 MiB is free on the filesystem of /data/osd.img";
        assert_eq!(low, Findings { nearfull: Some(detail.into()), ..Findings::default() });
        assert!(find(state(), 600 * MIB, &low).nearfull.is_some());
        assert_eq!(find(state(), 640 * MIB, &low), none);
        let refusing = DiskState { host_full: true, ..state() };
        let full = find(refusing.clone(), 0, &low);
        assert!(full.nearfull.is_none() && full.full.unwrap().contains("less than 16 MiB"));
        assert!(find(refusing, 5 * GIB, &none).full.unwrap().contains("quota"));
        assert!(!is_nearfull(HostSpace { total: 10 * GIB, available: 9 * MIB, unallocated: MIB }, false));
    }

    #[test]
    fn an_error_is_reported_for_a_minute() {
        let (at, probe) = (Instant::now(), thin(GIB));
        let error = Error::Io { op: "read", offset: 8192, len: 4096, errno: Errno::IO };
        let state = DiskState { last_error: Some((at, error)), ..state() };
        let error = |now| Observation { now, ..observe(&state, &probe) }.findings(&Findings::default()).error;
        assert_eq!(error(at).unwrap(), "read failed with Input/output error (os error 5) on /data/osd.img");
        assert_eq!(error(at + ERROR_HOLD), None);
    }

    #[test]
    fn a_larger_disk_is_used_or_reported_and_a_smaller_one_reaches_the_loop() {
        let outcome = |device_len, len, may_grow| {
            let (state, probe) = (DiskState { device_len, ..state() }, Ok(Probe { len, thin: false, host: None }));
            let seen = Observation { may_grow, ..observe(&state, &probe) };
            let resized = seen
                .control_events()
                .any(|control_event| matches!(control_event, ControlEvent::DiskResized(to) if to == len));
            (resized, seen.findings(&Findings::default()).unused)
        };
        assert_eq!(outcome(GIB, GIB, Some(true)), (false, None));
        assert_eq!(outcome(GIB, 2 * GIB, Some(true)), (true, None));
        assert_eq!(outcome(GIB, 2 * GIB, None), (false, None));
        assert_eq!(outcome(2 * GIB, GIB, Some(false)), (true, None));
        let early = outcome(GIB, 2 * GIB, Some(false));
        assert!(!early.0 && early.1.unwrap().contains("`cairn upgrade finalize`"));
        let huge = outcome(MAX_GROWN_LEN, 2 * MAX_GROWN_LEN, Some(true));
        assert!(!huge.0 && huge.1.unwrap().contains("at most 128 TiB"));
    }

    #[test]
    fn only_a_thin_disk_is_trimmed_and_an_idle_loop_is_not_woken() {
        let ticks = |state, probe| observe(&state, &probe).control_events().collect::<Vec<_>>();
        let surplus = DiskState { wants_trim: true, ..state() };
        assert!(ticks(state(), thin(GIB)).is_empty());
        assert!(matches!(ticks(surplus.clone(), thin(GIB))[..], [ControlEvent::DiskTick { trim: true }]));
        assert!(ticks(surplus, Ok(Probe { len: 4 * GIB, thin: false, host: None })).is_empty());
    }
}
