//! Decides which disk each slot of a set gets, when the set first runs on a node and when its list of disks changes. No I/O.
//!
//! This is the only moment at which a disk is formatted without `cairn disk add`, and only for a slot that has never had
//! an OSD.

use uuid::Uuid;

use super::inventory::{Device, State};
use super::record::Slot;
use super::selector::Request;

/// An OSD that the cluster knows on this node.
#[derive(Clone, Debug)]
pub struct Registered {
    /// The uuid in its superblock.
    pub uuid: Uuid,
    /// The position of the container that last ran it, in whichever set.
    pub index: usize,
    /// Its device class.
    pub class: String,
}

/// What the set had before.
pub(super) enum History<'a> {
    Recorded(&'a [Option<Slot>]),
    /// There is no record: a new node, a reinstalled one, or one that ran release 0.1.0. OSDs that are known to belong to
    /// other sets or to files are left out.
    Cluster(&'a [Registered]),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// This OSD, wherever its disk is or appears later.
    Osd(Uuid),
    /// The device at this position.
    Format(usize),
    Empty,
}

struct Planner<'a> {
    requests: &'a [Option<Request>],
    choices: Vec<Option<Choice>>,
}

impl Planner<'_> {
    /// Gives each undecided slot the first of its candidates that no other slot has.
    fn pass(&mut self, candidates: impl Fn(usize, &Request) -> Vec<Choice>) {
        let requests = self.requests.iter().enumerate().filter_map(|(index, request)| Some((index, request.as_ref()?)));
        let mut open: Vec<_> = requests.filter(|(index, _)| self.choices[*index].is_none()).collect();
        open.sort_by_key(|(_, request)| request.selector.breadth());
        for (index, request) in open {
            self.choices[index] =
                candidates(index, request).into_iter().find(|one| !self.choices.contains(&Some(*one)));
        }
    }

    /// A slot whose selector is unchanged keeps its OSD or stays empty, even if it has moved in the list.
    fn inherit(&mut self, recorded: &[Option<Slot>]) {
        let mut left: Vec<Option<&Slot>> = recorded.iter().map(Option::as_ref).collect();
        for must_keep_index in [true, false] {
            for (index, request) in self.requests.iter().enumerate() {
                let Some(request) = request.as_ref().filter(|_| self.choices[index].is_none()) else { continue };
                let fits = |at: &usize| {
                    (*at == index || !must_keep_index) && left[*at].is_some_and(|old| old.selector == request.selector)
                };
                if let Some(old) = (0..left.len()).find(fits).and_then(|at| left[at].take()) {
                    self.choices[index] = Some(old.osd.map_or(Choice::Empty, Choice::Osd));
                }
            }
        }
    }
}

/// One choice for each request.
pub(super) fn assign(
    requests: &[Option<Request>],
    history: &History<'_>,
    cluster: Uuid,
    devices: &[Device],
) -> Vec<Choice> {
    let mut planner = Planner { requests, choices: vec![None; requests.len()] };
    let predecessors = |index: usize| -> Vec<Uuid> {
        match history {
            History::Recorded(slots) => slots.get(index).and_then(|slot| slot.as_ref()?.osd).into_iter().collect(),
            History::Cluster(osds) => osds.iter().filter(|osd| osd.index == index).map(|osd| osd.uuid).collect(),
        }
    };
    let osds_on = |wanted: &dyn Fn(&Device, Uuid) -> bool| -> Vec<Choice> {
        let osds = devices.iter().filter_map(|device| device.osd().filter(|uuid| wanted(device, *uuid)));
        osds.map(Choice::Osd).collect()
    };
    if let History::Recorded(slots) = history {
        planner.inherit(slots);
    }
    // Its previous OSD, on a disk that it selects.
    planner.pass(|index, request| {
        osds_on(&|device, uuid| request.selector.matches(device) && predecessors(index).contains(&uuid))
    });
    // Its previous OSD, on a disk that has another name now.
    if let History::Cluster(osds) = history {
        planner.pass(|index, request| {
            let was_here =
                |uuid| osds.iter().any(|osd| (osd.uuid, osd.index, &osd.class) == (uuid, index, &request.class));
            osds_on(&|device, uuid| !device.busy && was_here(uuid))
        });
    }
    // Another OSD of the cluster, on a disk that it selects.
    planner.pass(|_, request| {
        osds_on(&|device, _| request.selector.matches(device) && device.is_osd_of(cluster) && !device.busy)
    });
    // Its previous OSD, whose disk is missing: a blank disk under that name is another one.
    planner.pass(|index, _| {
        let is_missing = |uuid: &Uuid| devices.iter().all(|device| device.osd() != Some(*uuid));
        let is_recorded = matches!(history, History::Recorded(_));
        predecessors(index).into_iter().filter(|uuid| is_recorded || is_missing(uuid)).map(Choice::Osd).collect()
    });
    planner.pass(|_, request| {
        let is_free = |device: &Device| device.state == State::Blank && !device.busy;
        let free = (0..devices.len()).filter(|at| is_free(&devices[*at]) && request.selector.matches(&devices[*at]));
        free.map(Choice::Format).collect()
    });
    planner.choices.into_iter().map(|choice| choice.unwrap_or(Choice::Empty)).collect()
}

#[cfg(test)]
mod tests {
    use super::super::selector::Selector;
    use super::Choice::{Empty, Format};
    use super::*;

    const CLUSTER: Uuid = Uuid::from_u128(99);

    fn selector(path: &str) -> Selector {
        Selector { path: Some(format!("/dev/{path}")), ..Selector::default() }
    }

    fn blank(name: &str) -> Device {
        Device::for_test(&format!("/dev/{name}"))
    }

    fn holding(name: &str, osd: u128) -> Device {
        Device { state: State::Osd { uuid: Uuid::from_u128(osd), cluster: CLUSTER }, ..blank(name) }
    }

    fn osd(number: u128) -> Choice {
        Choice::Osd(Uuid::from_u128(number))
    }

    fn plan(paths: &[&str], history: &History<'_>, devices: &[Device]) -> Vec<Choice> {
        let request = |path: &&str| Some(Request { selector: selector(path), class: "ssd".into() });
        assign(&paths.iter().map(request).collect::<Vec<_>>(), history, CLUSTER, devices)
    }

    /// OSD n ran in container n.
    fn unrecorded(paths: &[&str], osds: usize, devices: &[Device]) -> Vec<Choice> {
        let registered = |index| Registered { uuid: Uuid::from_u128(index as u128), index, class: "ssd".into() };
        plan(paths, &History::Cluster(&(0..osds).map(registered).collect::<Vec<_>>()), devices)
    }

    fn recorded(paths: &[&str], before: &[(&str, Option<u128>)], devices: &[Device]) -> Vec<Choice> {
        let slot =
            |(path, osd): &(&str, Option<u128>)| Some(Slot { selector: selector(path), osd: osd.map(Uuid::from_u128) });
        plan(paths, &History::Recorded(&before.iter().map(slot).collect::<Vec<_>>()), devices)
    }

    #[test]
    fn a_new_node_formats_each_blank_disk_once_and_exact_names_choose_first() {
        let devices = [blank("sda"), blank("sdb"), blank("vda")];
        assert_eq!(unrecorded(&["sd*", "sd*", "sda"], 0, &devices), [Format(1), Empty, Format(0)]);
    }

    #[test]
    fn disks_in_use_or_with_other_content_are_left_alone() {
        let foreign = State::Osd { uuid: Uuid::from_u128(5), cluster: Uuid::from_u128(98) };
        let devices = [
            Device { busy: true, ..blank("sda") },
            Device { state: State::OtherData, ..blank("sdb") },
            Device { state: foreign, ..blank("sdc") },
            Device { state: State::Unread, ..blank("sdd") },
            Device { busy: true, ..holding("sde", 6) },
        ];
        assert_eq!(unrecorded(&["sd*"], 0, &devices), [Empty]);
    }

    #[test]
    fn osds_of_the_first_release_are_found_under_any_name() {
        assert_eq!(unrecorded(&["sda", "sdb"], 2, &[holding("sda", 0), holding("sdb", 1)]), [osd(0), osd(1)]);
        let renamed = [blank("sda"), holding("sdb", 0), holding("sdc", 1)];
        assert_eq!(unrecorded(&["sda", "sdb"], 2, &renamed), [osd(0), osd(1)]);
    }

    #[test]
    fn a_blank_disk_under_the_name_of_a_missing_one_is_not_formatted() {
        assert_eq!(unrecorded(&["sda"], 1, &[blank("sda")]), [osd(0)]);
        assert_eq!(recorded(&["sd*"], &[("sda", Some(0))], &[blank("sda")]), [osd(0)]);
    }

    #[test]
    fn the_running_osd_of_another_set_is_no_predecessor() {
        assert_eq!(unrecorded(&["sdb"], 1, &[Device { busy: true, ..holding("sda", 0) }, blank("sdb")]), [Format(1)]);
    }

    #[test]
    fn only_a_new_entry_formats() {
        let devices = [blank("sda"), blank("sdb"), blank("sdc")];
        let before = [("sda", Some(0)), ("sdb", None)];
        assert_eq!(recorded(&["sda", "sdb", "sdc"], &before, &devices), [osd(0), Empty, Format(2)]);
        assert_eq!(recorded(&["sdc", "sda", "sdb"], &before, &devices), [Format(2), osd(0), Empty]);
        assert_eq!(recorded(&["sda", "sdc"], &before, &devices), [osd(0), Format(2)], "a corrected name");
    }

    #[test]
    fn osds_follow_their_entries() {
        let devices = [holding("sda", 0), holding("sdb", 1), blank("sdc")];
        let before = [("sda", Some(0)), ("sdb", Some(1))];
        assert_eq!(recorded(&["sdb"], &before, &devices), [osd(1)]);
        assert_eq!(recorded(&["sd?", "sd?"], &before, &devices), [osd(0), osd(1)]);
        assert_eq!(recorded(&["sdc", "sdb"], &before, &devices), [osd(0), osd(1)], "an edit abandons no OSD");
    }
}
