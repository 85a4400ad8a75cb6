//! The daemons that have an `Announce` stream open to this member.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_meta_core::Refusal;
use cairn_proto::meta::{AnnounceRequest, ErrorCode};
use cairn_proto::{MAX_ANNOUNCED_TEXT, MAX_CONDITIONS};

/// The most streams at once. A daemon may have two: one by a configured address, and one by the advertised address.
const MAX_ANNOUNCEMENTS: usize = 65_536;

/// Shared by all streams; cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Announcements(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    next: u64,
    daemons: BTreeMap<u64, AnnounceRequest>,
}

/// Withdraws its announcement when it is dropped.
pub(crate) struct Announced {
    table: Announcements,
    key: u64,
}

impl Announcements {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, daemon: AnnounceRequest) -> Result<Announced, Refusal> {
        let unfit = |text: &String| text.len() > MAX_ANNOUNCED_TEXT || text.chars().any(char::is_control);
        let conditions = daemon.conditions.iter().flat_map(|condition| [&condition.subject, &condition.detail]);
        let too_long = [&daemon.host, &daemon.address, &daemon.build].into_iter().chain(conditions).any(unfit);
        if too_long || daemon.conditions.len() > MAX_CONDITIONS {
            let message = format!(
                "a daemon's status announcement may have {MAX_CONDITIONS} conditions, and each text at most \
                 {MAX_ANNOUNCED_TEXT} bytes without control characters"
            );
            return Err(Refusal::new(ErrorCode::InvalidArgument, message));
        }
        let mut table = self.table();
        if table.daemons.len() >= MAX_ANNOUNCEMENTS {
            return Err(Refusal::new(
                ErrorCode::QuotaExceeded,
                format!(
                    "{MAX_ANNOUNCEMENTS} daemons are announced already to this metadata member, which is its limit"
                ),
            ));
        }
        table.next += 1;
        let key = table.next;
        table.daemons.insert(key, daemon);
        Ok(Announced { table: self.clone(), key })
    }

    pub(crate) fn all(&self) -> Vec<AnnounceRequest> {
        self.table().daemons.values().cloned().collect()
    }
}

impl Drop for Announced {
    fn drop(&mut self) {
        self.table.table().daemons.remove(&self.key);
    }
}
