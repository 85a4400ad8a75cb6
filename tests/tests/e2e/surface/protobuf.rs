//! Derives services, methods, messages, fields and enum values from the compiled `.proto` files.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use prost_types::field_descriptor_proto::Label;
use prost_types::{DescriptorProto, EnumDescriptorProto};

use super::list::Items;

pub(super) fn observe(root: &Path) -> Result<Items> {
    let mut items = Items::new();
    let descriptors = protox::compile(proto_files(root)?, [root])?;
    for file in descriptors.file.iter().filter(|file| file.package() != "google.protobuf") {
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name());
            for method in &service.method {
                let side = |stream, name| format!("{}{}", if stream { "stream " } else { "" }, type_name(name));
                let input = side(method.client_streaming(), method.input_type());
                let output = side(method.server_streaming(), method.output_type());
                items.insert(format!("{name}: rpc {}({input}) returns ({output})", method.name()));
            }
            items.insert(format!("{name}: service"));
        }
        add_types(file.package(), &file.message_type, &file.enum_type, &mut items);
    }
    Ok(items)
}

fn type_name(absolute: &str) -> &str {
    absolute.trim_start_matches('.')
}

fn proto_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(proto_files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    Ok(files)
}

fn add_types(scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto], items: &mut Items) {
    for enumeration in enums {
        let name = format!("{scope}.{}", enumeration.name());
        items
            .extend(enumeration.value.iter().map(|value| format!("{name}: value {} {}", value.number(), value.name())));
    }
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        items.insert(format!("{name}: message"));
        for field in &message.field {
            let label = match (field.label(), field.oneof_index) {
                (Label::Repeated, _) => "repeated".to_owned(),
                (Label::Required, _) => "required".to_owned(),
                _ if field.proto3_optional() => "optional".to_owned(),
                (_, Some(index)) => format!("oneof({})", message.oneof_decl[index as usize].name()),
                (_, None) => "singular".to_owned(),
            };
            let kind = field.r#type().as_str_name().trim_start_matches("TYPE_").to_lowercase();
            let kind = format!("{kind} {}", type_name(field.type_name()));
            items.insert(format!("{name}: field {} {} {label} {}", field.number(), field.name(), kind.trim_end()));
        }
        add_types(&name, &message.nested_type, &message.enum_type, items);
    }
}

#[test]
fn any_change_of_a_field_loses_its_item() -> Result<()> {
    let items = |body: &str| {
        let dir = tempfile::tempdir()?;
        std::fs::write(dir.path().join("a.proto"), format!("syntax = \"proto3\"; package p; message M {{ {body} }}"))?;
        observe(dir.path())
    };
    let before = items("uint64 id = 1;")?;
    assert!(before.is_subset(&items("uint64 id = 1; string name = 2;")?));
    let changes = [
        "reserved 1;",
        "uint64 id = 2;",
        "uint32 id = 1;",
        "uint64 key = 1;",
        "repeated uint64 id = 1;",
        "optional uint64 id = 1;",
        "oneof by { uint64 id = 1; }",
    ];
    for change in changes {
        let after = items(change)?;
        assert_eq!(before.difference(&after).collect::<Vec<_>>(), ["p.M: field 1 id singular uint64"], "{change}");
    }
    Ok(())
}
