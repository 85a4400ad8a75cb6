//! Names each OSD's process, socket, log and file after the OSD's number in the cluster.
//!
//! The cluster gives the number at the first registration. Release 0.1.0 names everything after [`OsdDisk::slot`], so
//! changing the slot keeps both releases in agreement.

use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::Search;
use crate::cluster::{ClusterError, OsdDisk};
use crate::{Cluster, Layout, roles};

/// Updates each disk's path and uuid from what is on the disks. Returns each one's number in the cluster, if known.
pub fn survey(layout: &Layout, cluster: &mut Cluster) -> Vec<Option<u32>> {
    // Each search needs the stored paths of all disks, which may have swapped.
    let (stored, mut ids) = (cluster.clone(), Vec::new());
    for (index, disk) in stored.disks.iter().enumerate() {
        let found = Search::new(layout, &stored, disk).locate().ok();
        let found = found.and_then(|(path, contents)| Some((path, contents.identity()?)));
        ids.push(found.as_ref().and_then(|(_, identity)| identity.osd).map(|osd| osd.0));
        if let Some((path, identity)) = found {
            let disk = &mut cluster.disks[index];
            (disk.device, disk.uuid) = (path, Some(identity.osd_uuid));
        }
    }
    ids
}

/// The new slot of each disk. Only disks for which `movable` holds get another one.
pub(crate) fn plan(cluster: &Cluster, ids: &[Option<u32>], movable: impl Fn(usize) -> bool) -> Vec<u32> {
    let slots: Vec<u32> = cluster.disks.iter().map(|disk| disk.slot).collect();
    assign(&slots, ids, |index| cluster.slots_follow_ids() && movable(index))
}

fn assign(slots: &[u32], ids: &[Option<u32>], movable: impl Fn(usize) -> bool) -> Vec<u32> {
    let all = 0..slots.len();
    let mut pinned: Vec<bool> = all.clone().map(|index| !movable(index)).collect();
    // A disk whose number is taken keeps its slot, which may block another one in turn.
    let claim = |pinned: &[bool], index: usize| if pinned[index] { Some(slots[index]) } else { ids[index] };
    let is_blocked = |pinned: &[bool], index: usize| {
        let collides = |other| other != index && claim(pinned, other) == ids[index];
        !pinned[index] && ids[index].is_some() && all.clone().any(collides)
    };
    while let Some(index) = all.clone().find(|index| is_blocked(&pinned, *index)) {
        pinned[index] = true;
    }
    let mut new: Vec<Option<u32>> = all.clone().map(|index| claim(&pinned, index)).collect();
    // A disk of unknown number keeps its slot, or takes one that was vacated.
    for index in all.clone() {
        if new[index].is_none() && !new.contains(&Some(slots[index])) {
            new[index] = Some(slots[index]);
        }
    }
    for index in all {
        if new[index].is_none() {
            new[index] = slots.iter().copied().find(|slot| !new.contains(&Some(*slot)));
        }
    }
    new.into_iter().map(|slot| slot.expect("there are as many slots as disks")).collect()
}

/// Gives the disks their new slots, and saves the configuration. The OSDs whose slot changes must be stopped.
///
/// The uuids are saved before any file is renamed, so that after a crash [`Search`] finds each file under either name.
pub(crate) fn apply(
    layout: &Layout,
    cluster: &mut Cluster,
    slots: &[u32],
    all_stopped: bool,
) -> Result<(), ClusterError> {
    if !cluster.is_saved(layout) {
        cluster.save(layout)?;
    }
    let mut renamed = cluster.clone();
    let mut names = Vec::new();
    for (disk, slot) in renamed.disks.iter_mut().zip(slots).filter(|(disk, slot)| disk.slot != **slot) {
        let old = disk.role_name();
        disk.slot = *slot;
        if disk.listen.starts_with("unix:") {
            disk.listen = roles::osd_socket(layout, *slot);
        }
        names.push((old, disk.role_name()));
    }
    for index in 0..slots.len() {
        rename_image(layout, &mut renamed.disks, index, |other| {
            all_stopped || cluster.disks[other].slot != slots[other]
        });
    }
    if renamed != *cluster {
        renamed.save(layout)?;
        *cluster = renamed;
        rename_logs(layout, &names);
    }
    Ok(())
}

/// Renames a file that `cairn up` made. A file that is in the way and is no stopped OSD's keeps its name.
fn rename_image(layout: &Layout, disks: &mut [OsdDisk], index: usize, is_stopped: impl Fn(usize) -> bool) {
    let (old, new) = (disks[index].device.clone(), layout.osd_device(disks[index].slot));
    let is_image = |disk: &OsdDisk| disk.size.is_some() && disk.uuid.is_some();
    if old == new || !is_stopped(index) || !is_image(&disks[index]) || old.parent() != Some(layout.root()) {
        return;
    }
    let occupant = disks.iter().position(|disk| disk.device == new);
    let flags = match occupant {
        Some(other) if !is_stopped(other) || disks[other].size.is_none() => return,
        Some(_) if new.exists() => RenameFlags::EXCHANGE,
        _ => RenameFlags::NOREPLACE,
    };
    if let Err(error) = renameat_with(CWD, &old, CWD, &new, flags) {
        return tracing::warn!(
            file = %old.display(), %error,
            "cannot rename an OSD's backing file to match the OSD's number; it keeps its old name"
        );
    }
    disks[index].device = new;
    if let Some(other) = occupant {
        disks[other].device = old;
    }
}

/// In two steps, because OSDs may swap names.
fn rename_logs(layout: &Layout, names: &[(String, String)]) {
    // A log may not exist, and one that keeps its name loses nothing.
    let rename = |from: &Path, to: &Path| drop(std::fs::rename(from, to));
    for suffix in ["log", "old.log"] {
        let file = |name: &str, more: &str| layout.log().join(format!("{name}.{suffix}{more}"));
        names.iter().for_each(|(old, new)| rename(&file(old, ""), &file(new, ".renaming")));
        names.iter().for_each(|(_, new)| rename(&file(new, ".renaming"), &file(new, "")));
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::super::identify::{format_for_test, identify};
    use super::*;

    #[test]
    fn slots_become_numbers_and_stay_distinct() {
        assert_eq!(assign(&[0, 1, 2], &[Some(2), Some(0), Some(1)], |_| true), [2, 0, 1]);
        assert_eq!(assign(&[0, 1, 2], &[Some(1), None, Some(2)], |_| true), [1, 0, 2], "a missing disk");
        assert_eq!(assign(&[0, 1, 2], &[Some(1), Some(2), Some(0)], |index| index < 2), [0, 1, 2], "one runs");
        assert_eq!(assign(&[0, 1], &[Some(5), Some(5)], |_| true), [0, 5], "two disks claim one number");
    }

    #[test]
    fn disks_outside_the_directory_may_swap_paths() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let mut cluster = Cluster::create(&layout, &crate::cluster::tests::options()).unwrap();
        cluster.disks.clear();
        let [a, b] = ["a", "b"].map(|name| folder.path().join(name));
        for (id, stored, actual) in [(0, &a, &b), (1, &b, &a)] {
            let uuid = format_for_test(actual, Uuid::from_u128(7), id);
            cluster.add_disk(&layout, stored.clone(), "ssd".into(), Some(id)).unwrap().uuid = Some(uuid);
        }
        assert_eq!(survey(&layout, &mut cluster), [Some(0), Some(1)]);
        assert_eq!([&cluster.disks[0].device, &cluster.disks[1].device], [&b, &a]);
    }

    #[test]
    fn files_sockets_and_logs_of_release_0_1_0_get_the_cluster_numbers() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let mut cluster = Cluster::create(&layout, &crate::cluster::tests::options()).unwrap();
        for (slot, id) in [(0, 2), (1, 0), (2, 1)] {
            format_for_test(&layout.osd_device(slot), Uuid::from_u128(7), id);
            std::fs::write(layout.log_file(&format!("osd-{slot}")), id.to_string()).unwrap();
        }
        let ids = survey(&layout, &mut cluster);
        let before = cluster.clone();
        let slots = plan(&cluster, &ids, |_| true);
        apply(&layout, &mut cluster, &slots, true).unwrap();
        assert_eq!(Cluster::load(&layout).unwrap().as_ref(), Some(&cluster));
        for disk in &cluster.disks {
            assert_eq!(identify(&disk.device).identity().unwrap().osd.unwrap().to_string(), disk.role_name());
            assert_eq!(disk.device, layout.osd_device(disk.slot));
            assert_eq!(disk.listen, roles::osd_socket(&layout, disk.slot));
            assert_eq!(std::fs::read_to_string(layout.log_file(&disk.role_name())).unwrap(), disk.slot.to_string());
        }

        // A crash after the files were renamed leaves the earlier configuration.
        let mut interrupted = before;
        assert_eq!(survey(&layout, &mut interrupted), ids);
        apply(&layout, &mut interrupted, &slots, true).unwrap();
        assert_eq!(interrupted, cluster);
    }
}
