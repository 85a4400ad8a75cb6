//! Fuzz targets for what the API server reads from a request: bodies, patches, selectors and paths.

use crate::http::body;
use crate::http::target::{self, Query};
use crate::limits::{self, MAX_BODY_BYTES, MAX_DEPTH, Size};
use crate::owners::{self, Manager};
use crate::registry::{self, Resource, TABLE};
use crate::schema::{Kind, Message, Shape};
use crate::selector::{Fields, Labels};
use crate::{decode, jsonpath, patch, store};
use cairn_fuzz::{Target, Verdict, rejected};
use serde_json::{Value, json};

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
/// A parsed value takes a few hundred times the bytes of its text, and the checks keep several copies.
const MEMORY: (usize, usize) = (2 << 20, 2048);

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

fn chunk(number: u32, body: &[u8]) -> Vec<u8> {
    [&varint(u64::from(number) << 3 | 2), &varint(body.len() as u64), body].concat()
}

/// A message with every field, or below the second level with every other one.
fn sample(message: &Message, depth: u32, variant: u32) -> Vec<u8> {
    let value = |number: u32, kind| match kind {
        Kind::Bool | Kind::Int32 | Kind::Int64 => [varint(u64::from(number) << 3), varint(1)].concat(),
        Kind::String | Kind::Bytes => chunk(number, b"a"),
        Kind::Time | Kind::MicroTime => chunk(number, b"\x08\x80\x94\xeb\xdc\x03"),
        Kind::Quantity => chunk(number, &chunk(1, b"1Gi")),
        Kind::IntOrString => chunk(number, b"\x08\x00\x10\x50"),
        Kind::Json => chunk(number, &chunk(1, br#"{"f:spec":{}}"#)),
        Kind::Message(inner) => chunk(number, &sample(inner, depth + 1, variant)),
    };
    let fields = message.fields.iter().filter(|field| depth < 2 || (field.number + variant).is_multiple_of(2));
    let encoded = fields.map(|field| match field.shape {
        Shape::Map => chunk(field.number, &[chunk(1, b"storage"), value(2, field.kind())].concat()),
        Shape::One | Shape::List => value(field.number, field.kind()),
    });
    encoded.flatten().collect()
}

/// Two protobuf bodies of each kind.
fn bodies() -> impl Iterator<Item = Vec<u8>> {
    TABLE.iter().flat_map(|resource| [(resource, 0), (resource, 1)]).map(|(resource, variant)| {
        let typing = [chunk(1, resource.api_version().as_bytes()), chunk(2, resource.kind.as_bytes())].concat();
        [b"k8s\0".to_vec(), chunk(1, &typing), chunk(2, &sample(resource.message(), 0, variant))].concat()
    })
}

fn manager(name: &str) -> Manager {
    Manager { name: name.to_owned(), api_version: "v1".to_owned(), subresource: "" }
}

/// The steps of a write that need no store. An invalid object counts as accepted: it reached the validation.
fn admit(resource: &Resource, mut object: Value) -> Verdict {
    decode::conform(resource.message(), &mut object)?;
    let given = object.clone();
    assert_eq!(decode::conform(resource.message(), &mut object), Ok(Vec::new()));
    assert_eq!(object, given, "the canonical form changes again");
    resource.complete(&mut object);
    owners::note_update(resource.message(), None, &given, &mut object, &manager("fuzz"));
    limits::check_object(&object, None).map_err(rejected)?;
    let mut causes = Vec::new();
    registry::check_metadata(resource, &object, &mut causes);
    resource.check(&object, &mut causes);
    (resource.validate_update)(&object, &given, &mut causes);
    assert_eq!(resource.cells(&object, jiff::Timestamp::UNIX_EPOCH).len(), resource.columns.len());
    store::Stored::new(resource, "key".to_owned(), 1, &store::encode(&object)).expect("what is stored can be read");
    Ok(())
}

fn admit_body(media_type: &str, input: &[u8]) -> Verdict {
    let object = body::parse(media_type, input).map_err(rejected)?;
    admit(TABLE.iter().find(|resource| object["kind"] == resource.kind).ok_or("another kind")?, object)
}

fn pods() -> &'static Resource {
    registry::find("", "v1", "pods").expect("pods are served")
}

fn pod() -> Value {
    json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "p", "labels": {"a": "1", "b/c": "2"}, "finalizers": ["x/1", "x/2"]},
        "spec": {"volumes": [{"name": "v", "emptyDir": {}}], "containers": [
            {"name": "a", "image": "x", "env": [{"name": "K", "value": "1"}, {"name": "L"}], "args": ["1"]},
            {"name": "b", "image": "y", "ports": [{"containerPort": 53}, {"containerPort": 53, "protocol": "UDP"}]}]}})
}

fn json_target(name: &'static str, seeds: impl IntoIterator<Item = Value>) -> Target {
    Target::new(name, seeds.into_iter().map(|seed| seed.to_string())).json().memory(MEMORY.0, MEMORY.1).short_runs(500)
}

#[test]
fn kubernetes_protobuf() {
    let target = Target::new("kubernetes_protobuf", bodies()).memory(MEMORY.0, MEMORY.1).short_runs(1000);
    target.run(|input| admit_body(PROTOBUF, input));
}

#[test]
fn kubernetes_json() {
    let seeds = bodies().map(|body| body::parse(PROTOBUF, &body).expect("a seed")).chain([pod()]);
    let words = &["name", "100%", "-1", "8Ei", "NodePort", "RollingUpdate", "Indexed", "In", "* * * * *", "\u{e9}"];
    json_target("kubernetes_json", seeds).words(words).run(|input| {
        assert!(limits::parse_json(input).ok().is_none_or(|ours| serde_json::from_slice(input).ok() == Some(ours)));
        admit_body("application/json", input)
    });
}

#[test]
fn yaml() {
    let seeds = [
        "kind: Pod\nmetadata: &m {name: p, labels: {a: '1'}}\nspec:\n  copy: *m\n  text: |\n    [ \"a\" ]\n",
        "- &a [1, 2.5, ~, true, \"x\\\"]\", !!str 0x10] # [\n- &b [*a, *a, {k: *a}]\n- [*b, *b]\n",
    ];
    let words = &["[", "]", "{", "\"", "'", " #", "\n", ": ", ", ", "*a", "*b,", "&a ", "- ", "!", "? "];
    // Aliases may expand any input up to the limit on values.
    Target::new("yaml", seeds).words(words).memory(256 << 20, 0).short_runs(1500).run(|input| {
        let value = limits::parse_yaml(input).map_err(rejected)?;
        assert_eq!(Size::of(&value).check(2 * MAX_BODY_BYTES, Size::default()), Ok(()));
        assert_eq!(serde_yaml_ng::from_slice::<Value>(input).ok(), Some(value));
        Ok(())
    });
}

#[test]
fn json_patch() {
    let seeds = [
        json!([{"op": "test", "path": "/metadata/name", "value": "p"}, {"op": "remove", "path": "/metadata/labels/b~1c"}]),
        json!([{"op": "add", "path": "/metadata/finalizers/0", "value": "y"}, {"op": "replace", "path": "/status", "value": {}}]),
        json!([{"op": "copy", "from": "/spec/containers", "path": "/spec/containers/-"}]),
        json!([{"op": "move", "from": "/spec/volumes/0", "path": "/spec/containers/1/env"}]),
    ];
    let words = &["op", "path", "from", "value", "copy", "move", "add", "remove", "", "/spec", "/0", "/-", "~1"];
    // Copies may expand any input up to the limit on values.
    json_target("json_patch", seeds).words(words).memory(256 << 20, 0).short_runs(1000).run(|input| {
        let mut patched = pod();
        if let Err(error) = patch::json_patch(&mut patched, &body::parse_patch(input).map_err(rejected)?) {
            assert_eq!(patched, pod(), "a failed patch changes nothing");
            return Err(rejected(error));
        }
        let size = Size::of(&patched);
        assert!(size.depth <= MAX_DEPTH && size.bytes <= Size::of(&pod()).bytes + input.len() + MAX_BODY_BYTES);
        Ok(())
    });
}

#[test]
fn merge_patch() {
    let seeds = [json!({"metadata": {"labels": {"a": null, "d": "3"}}, "spec": {"volumes": [], "priority": 1}})];
    json_target("merge_patch", seeds).words(&["spec", "labels", "a", "containers", "status"]).run(|input| {
        let change = body::parse_patch(input).map_err(rejected)?;
        let mut once = pod();
        patch::merge(&mut once, &change);
        let mut twice = once.clone();
        patch::merge(&mut twice, &change);
        assert_eq!(once, twice, "a merge patch is idempotent");
        assert!(Size::of(&once).bytes <= Size::of(&pod()).bytes + input.len());
        admit(pods(), once)
    });
}

#[test]
fn strategic_merge_patch() {
    let seeds = [
        json!({"spec": {"$setElementOrder/containers": [{"name": "c"}, {"name": "a"}], "containers": [
            {"name": "a", "env": [{"name": "K", "$patch": "delete"}, {"name": "M"}]}, {"name": "c", "image": "z"}]}}),
        json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["x/1"], "finalizers": ["x/3"], "labels": {"a": null}},
            "spec": {"volumes": [{"name": "v", "$retainKeys": ["name", "secret"], "secret": {"$patch": "replace"}}]}}),
    ];
    let words =
        &["$patch", "replace", "delete", "merge", "$retainKeys", "$setElementOrder/env", "name", "a", "b", "env"];
    json_target("strategic_merge_patch", seeds).words(words).run(|input| {
        let change = body::parse_patch(input).map_err(rejected)?;
        let mut patched = pod();
        patch::strategic_merge(pods().message(), &mut patched, &change).map_err(rejected)?;
        assert!(Size::of(&patched).bytes <= Size::of(&pod()).bytes + input.len());
        admit(pods(), patched)
    });
}

#[test]
fn apply_patch() {
    let message = pods().message();
    let live = owners::apply(message, None, &pod(), &manager("first"), false).expect("nothing conflicts");
    let partial = json!({"metadata": {"labels": {"a": "9"}}, "spec": {"containers": [{"name": "c", "image": "z"}]}});
    let target = json_target("apply_patch", [pod(), partial]).words(&["name", "a", "b", "env", "protocol", "value"]);
    target.short_runs(300).run(|input| {
        let mut config = body::parse("application/apply-patch+yaml", input).map_err(rejected)?;
        decode::conform(message, &mut config)?;
        if config.pointer("/metadata/managedFields").is_some() {
            return Err("managedFields must be nil".to_owned());
        }
        let apply = |live, name, force| owners::apply(message, Some(live), &config, &manager(name), force);
        apply(&live, "first", false).expect("a manager never conflicts with itself");
        let forced = apply(&live, "second", true).expect("force overrides conflicts");
        let again = apply(&forced, "second", true).expect("force overrides conflicts");
        assert!(Size::of(&again["spec"]).values <= Size::of(&forced["spec"]).values, "applying again adds fields");
        admit(pods(), forced)
    });
}

/// The path, the query and its selectors.
#[test]
fn request_target() {
    let seeds = [
        "/api/v1/namespaces/a/pods/b/log?labelSelector=a%3Db,c!=d,e+in+(y,x),!f,g>1&fieldSelector=metadata.name==b",
        "/apis/storage.k8s.io/v1/storageclasses?labelSelector=example.com/a+notin+(x)&watch=true",
    ];
    let words = &["/", "%", "%2F", "%ff", "(", ")", ",", "!", "=", "+in+", "&", "namespaces"];
    Target::new("request_target", seeds).words(words).memory(64 << 10, 256).short_runs(2000).run(|input| {
        let (path, query) = cairn_fuzz::text(input)?.split_once('?').ok_or("no query")?;
        let (_, query) = (target::Target::parse(path), Query::parse(query));
        let labels = Labels::parse(query.one("labelSelector").unwrap_or_default())?;
        assert!(labels.matches(&crate::object::labels(&pod())) || !labels.is_empty());
        let fields = Fields::parse(query.one("fieldSelector").unwrap_or_default())?;
        assert!(fields.matches(|_| "b") || !fields.is_empty());
        Ok(())
    });
}

#[test]
fn jsonpath() {
    let seeds =
        [".metadata.labels['b/c']", ".spec.containers[?(@.name==\"a\")].env[-1].name", ".spec.*[*].name", ".kind"];
    let pod = pod();
    let words = &[".", "[", "]", "'", "\\", "[?(@", "==", "[0]", "-", ".spec"];
    Target::new("jsonpath", seeds).words(words).memory(64 << 10, 256).run(|input| {
        let path = jsonpath::Path::parse(cairn_fuzz::text(input)?)?;
        if let (Some(found), Some(pointer)) = (path.first(&pod), path.pointer()) {
            assert_eq!(pod.pointer(&pointer), Some(found));
        }
        Ok(())
    });
}
