//! The text by which a kernel device is known as ours whatever state was lost: `cairn-<instance>-vol-<id>`.

use cairn_types::VolumeId;

/// Bits of a label that are the volume's; the others are the daemon's.
const VOLUME_BITS: u32 = 40;

/// What all devices of one daemon begin with.
#[derive(Clone, Debug)]
pub(super) struct Mark {
    instance: String,
}

impl Mark {
    /// `instance` tells several daemons on one machine apart: at most 16 characters, the same after a restart.
    pub(super) fn new(instance: &str) -> Self {
        Self { instance: instance.to_owned() }
    }

    pub(super) fn instance(&self) -> &str {
        &self.instance
    }

    pub(super) fn of(&self, volume: VolumeId) -> String {
        format!("cairn-{}-{volume}", self.instance)
    }

    /// The volume of a device of this daemon.
    pub(super) fn volume(&self, text: &str) -> Option<VolumeId> {
        let rest = text.strip_prefix("cairn-")?.strip_prefix(&self.instance)?.strip_prefix("-vol-")?;
        rest.parse().ok().map(VolumeId)
    }

    /// The same as a number, for a driver that keeps no text; none where the volume's does not fit.
    pub(super) fn label(&self, volume: VolumeId) -> Option<u64> {
        let instance = self.instance.bytes().fold(0_u64, |hash, byte| hash.wrapping_mul(131).wrapping_add(byte.into()));
        // The highest bit: others' devices have 0, or a few small flags.
        (volume.0 >> VOLUME_BITS == 0).then_some(1 << 63 | instance << VOLUME_BITS | volume.0)
    }

    /// The volume of a label of this daemon.
    pub(super) fn labelled(&self, label: u64) -> Option<VolumeId> {
        Some(VolumeId(label % (1 << VOLUME_BITS))).filter(|volume| self.label(*volume) == Some(label))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_devices_are_ours() {
        let mark = Mark::new("4a5b");
        assert_eq!(mark.volume(&mark.of(VolumeId(7))), Some(VolumeId(7)));
        assert_eq!(Mark::new("4a5c").volume(&mark.of(VolumeId(7))), None);
        assert_eq!(mark.volume("/srv/disk.img"), None);
        let label = mark.label(VolumeId(7 << 32)).unwrap();
        assert_eq!(mark.labelled(label), Some(VolumeId(7 << 32)));
        assert_eq!((Mark::new("4a5c").labelled(label), mark.labelled(0)), (None, None));
        assert_eq!(mark.label(VolumeId(1 << VOLUME_BITS)), None);
    }
}
