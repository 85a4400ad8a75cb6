//! `cairn pool set --size`, `--min-size` and `--device-class`: changes the replication of a pool that is in use.

use cairn_proto::meta;
use cairn_proto::meta::change_placement_request::Change;
use clap::Args;

use super::moving::PlacementChange;

/// A pool's replication. An omitted flag leaves its value unchanged.
#[derive(Args)]
pub(crate) struct Copies {
    /// Number of copies of each object. New copies are backfilled, and surplus ones are removed.
    #[arg(long, value_name = "COPIES", conflicts_with_all = ["pgs", "quota", "max_volumes", "retention"])]
    size: Option<u32>,
    /// Minimum number of in-sync copies for I/O. An increase takes effect once every placement group has that many.
    #[arg(long, value_name = "COPIES", conflicts_with_all = ["pgs", "quota", "max_volumes", "retention"])]
    min_size: Option<u32>,
    /// Use only OSDs of this device class; `any` for all.
    #[arg(long, value_name = "CLASS|any", conflicts_with_all = ["pgs", "quota", "max_volumes", "retention"])]
    device_class: Option<String>,
}

impl Copies {
    pub(super) fn are_given(&self) -> bool {
        self.size.is_some() || self.min_size.is_some() || self.device_class.is_some()
    }

    pub(super) fn placement_change(self, pool: String) -> PlacementChange {
        let size = self.size.map(|size| if size == 1 { "1 copy".to_owned() } else { format!("{size} copies") });
        let min_size = self.min_size.map(|min_size| format!("a min_size of {min_size}"));
        let class = self.device_class.as_ref().map(|class| match class.as_str() {
            "any" => "OSDs of any class".to_owned(),
            class => format!("OSDs of class {class}"),
        });
        let what = [size, min_size, class].into_iter().flatten().collect::<Vec<_>>().join(", ");
        let device_class = self.device_class.map(|class| if class == "any" { String::new() } else { class });
        PlacementChange {
            done: format!("pool {pool} gets {what}"),
            would: format!("pool {pool} would get {what}"),
            change: Some(Change::SetCopies(meta::SetCopies {
                pool,
                size: self.size,
                min_size: self.min_size,
                device_class,
            })),
            empties: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_given_stays_as_it_is() {
        let asked = |size, min_size, class: Option<&str>| {
            let copies = Copies { size, min_size, device_class: class.map(ToOwned::to_owned) };
            let given = copies.are_given();
            let placement_change = copies.placement_change("p".to_owned());
            let Some(Change::SetCopies(set)) = placement_change.change else { panic!("another change") };
            (given, placement_change.would, set.size, set.min_size, set.device_class)
        };
        let would = "pool p would get 3 copies, a min_size of 2".to_owned();
        assert_eq!(asked(Some(3), Some(2), None), (true, would, Some(3), Some(2), None));
        let would = "pool p would get OSDs of any class".to_owned();
        assert_eq!(asked(None, None, Some("any")), (true, would, None, None, Some(String::new())));
        assert!(!asked(None, None, None).0);
    }
}
