//! Registry rows created at run time: one per version of a CustomResourceDefinition.
//!
//! They are `'static` like the built-in rows, so that other modules need not distinguish the two. A row borrows from its
//! definition, which is leaked. An identical definition reuses its row, and the number of rows is bounded.

use super::columns;
use super::snapshot::without_status;
use super::table::PLAIN;
use super::{Column, Resource, Sub};
use crate::error::Cause;
use crate::jsonpath::Path;
use crate::object::{list, name, text};
use crate::schema::Message;
use crate::structure::Structure;
use crate::time;
use jiff::Timestamp;
use serde_json::{Value, json};

/// Maximum number of rows that one server process creates.
const LIMIT: usize = 4096;

/// What a row's definition says beyond what a row of the table has.
#[derive(Debug)]
pub(crate) struct Custom {
    pub(super) message: Message,
    structure: &'static Structure,
    cells: Vec<(&'static str, Path)>,
    /// Where its scale is, if it has one.
    pub(crate) scale: Option<Scale>,
    /// Warnings for clients that use this version.
    pub(crate) warnings: Vec<String>,
}

/// JSON pointers to what a scale tells.
#[derive(Debug)]
pub(crate) struct Scale {
    /// How many are wanted.
    pub(crate) wanted: String,
    /// How many there are.
    pub(crate) current: String,
    /// A label selector as text.
    pub(crate) selector: Option<String>,
}

/// Every row made so far.
#[derive(Default)]
pub(crate) struct Rows(Vec<(&'static Value, &'static Resource)>);

impl Rows {
    /// The row of one of a definition's versions. `None`: there are too many rows already.
    pub(crate) fn of(&mut self, definition: &Value, version: &Value) -> Option<&'static Resource> {
        let spec = &definition["spec"];
        let source =
            json!({"group": spec["group"], "names": spec["names"], "scope": spec["scope"], "version": version});
        if let Some((_, row)) = self.0.iter().find(|(made_of, _)| **made_of == source) {
            return Some(*row);
        }
        if self.0.len() >= LIMIT {
            return None;
        }
        let source: &'static Value = Box::leak(Box::new(source));
        let row: &'static Resource = Box::leak(Box::new(row(source)));
        self.0.push((source, row));
        Some(row)
    }
}

fn words(source: &'static Value, pointer: &str) -> &'static [&'static str] {
    list(source, pointer).iter().filter_map(Value::as_str).collect::<Vec<_>>().leak()
}

fn pointer(source: &Value, at: &str) -> Option<String> {
    Path::parse(text(source, at)).ok().as_ref().and_then(Path::pointer)
}

fn row(source: &'static Value) -> Resource {
    let (names, version) = (&source["names"], &source["version"]);
    let custom: &'static Custom = Box::leak(Box::new(custom(source)));
    let status = version.pointer("/subresources/status").is_some();
    Resource {
        group: text(source, "/group"),
        version: text(version, "/name"),
        kind: text(names, "/kind"),
        plural: text(names, "/plural"),
        singular: text(names, "/singular"),
        short_names: words(names, "/shortNames"),
        categories: words(names, "/categories"),
        namespaced: source["scope"] == "Namespaced",
        status,
        subs: if custom.scale.is_some() { &[Sub::Scale] } else { &[] },
        selectable: selectable(version),
        generation: true,
        columns: headings(version),
        on_create: if status { without_status } else { PLAIN.on_create },
        custom: Some(custom),
        ..PLAIN
    }
}

fn custom(source: &'static Value) -> Custom {
    let (version, kind) = (&source["version"], text(source, "/names/kind"));
    let structure: &'static Structure = Box::leak(Box::new(Structure::new(&version["schema"]["openAPIV3Schema"])));
    let scale = version.pointer("/subresources/scale").and_then(|scale| {
        let (wanted, current) = (pointer(scale, "/specReplicasPath")?, pointer(scale, "/statusReplicasPath")?);
        Some(Scale { wanted, current, selector: pointer(scale, "/labelSelectorPath") })
    });
    let mut warnings = Vec::new();
    if version["deprecated"] == true {
        let own = version["deprecationWarning"].as_str().map(str::to_owned);
        let named = || format!("{}/{} {kind} is deprecated", text(source, "/group"), text(version, "/name"));
        warnings.push(own.unwrap_or_else(named));
    }
    let cells = list(version, "/additionalPrinterColumns").iter().filter_map(|column| {
        let path = Path::parse(text(column, "/jsonPath")).ok()?;
        Some((text(column, "/type"), path))
    });
    Custom { message: structure.message(kind), structure, cells: cells.collect(), scale, warnings }
}

/// Fields for selectors: `spec.color`, at `/spec/color`.
fn selectable(version: &'static Value) -> &'static [(&'static str, &'static str)] {
    let fields = list(version, "/selectableFields").iter().filter_map(|field| {
        let at: &'static str = pointer(field, "/jsonPath")?.leak();
        Some((text(field, "/jsonPath").trim_start_matches('.'), at))
    });
    fields.collect::<Vec<_>>().leak()
}

fn headings(version: &'static Value) -> &'static [Column] {
    let own = list(version, "/additionalPrinterColumns");
    if own.is_empty() {
        return columns::NAME_AGE;
    }
    let column = |column: &'static Value| Column {
        name: text(column, "/name"),
        of: text(column, "/type"),
        wide: column["priority"].as_i64().is_some_and(|priority| priority > 0),
    };
    std::iter::once(columns::column("Name")).chain(own.iter().map(column)).collect::<Vec<_>>().leak()
}

impl Custom {
    /// Sets what is absent and has a default.
    pub(super) fn fill(&self, object: &mut Value) {
        self.structure.fill(object);
    }

    /// Everything in which an object breaks its schema.
    pub(super) fn check(&self, object: &Value, causes: &mut Vec<Cause>) {
        self.structure.check(object, causes);
    }

    /// The cells that the definition describes; without any, name and age.
    pub(super) fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        if self.cells.is_empty() {
            return columns::name_age(object, now);
        }
        let cell = |(of, path): &(&'static str, Path)| match path.first(object) {
            None | Some(Value::Null) => json!(""),
            Some(then) if *of == "date" => json!(time::age(then.as_str(), now)),
            Some(value) if *of == "string" && !value.is_string() => json!(value.to_string()),
            Some(value) => value.clone(),
        };
        std::iter::once(json!(name(object))).chain(self.cells.iter().map(cell)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Rows;
    use serde_json::{Value, json};

    fn plans(storage: bool) -> (Value, Value) {
        let version = json!({"name": "v1", "served": true, "storage": storage,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": {"type": "object",
                "properties": {"copies": {"type": "integer", "default": 2}}}}}},
            "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.copies",
                "statusReplicasPath": ".status.copies"}},
            "additionalPrinterColumns": [{"name": "Copies", "type": "integer", "jsonPath": ".spec.copies"},
                {"name": "Seen", "type": "date", "jsonPath": ".status.seen", "priority": 1}]});
        let names = json!({"kind": "Plan", "plural": "plans", "singular": "plan", "shortNames": ["pl"]});
        let spec = json!({"group": "example.com", "names": names, "scope": "Namespaced", "versions": [version]});
        (json!({"spec": spec}), version)
    }

    #[test]
    fn a_definition_makes_one_row() {
        let mut rows = Rows::default();
        let (definition, version) = plans(true);
        let row = rows.of(&definition, &version).expect("room");
        assert!(std::ptr::eq(row, rows.of(&definition, &version).expect("room")), "the same again");
        assert_eq!(
            (row.api_version().as_str(), row.prefix().as_str()),
            ("example.com/v1", "/registry/example.com/plans/")
        );
        assert!(row.namespaced && row.status && row.short_names == ["pl"]);
        assert_eq!(
            row.columns.iter().map(|column| (column.name, column.wide)).collect::<Vec<_>>(),
            [("Name", false), ("Copies", false), ("Seen", true)]
        );
        let mut plan = json!({"metadata": {"name": "a"}, "spec": {}, "status": {"seen": "2026-11-23T00:00:00Z"}});
        row.complete(&mut plan);
        let now = "2026-11-23T00:01:00Z".parse().expect("a time");
        assert_eq!(row.cells(&plan, now), [json!("a"), json!(2), json!("60s")]);
        let (definition, version) = plans(false);
        assert!(!std::ptr::eq(row, rows.of(&definition, &version).expect("room")), "another definition");
    }
}
