//! What the Helm chart renders (`cargo xtask chart` holds `deploy/kubernetes` against it) fits the types of Kubernetes, and this
//! server takes it.

use crate::stand::Stand;
use k8s_openapi::api::{apps, batch, core, networking, policy, rbac, storage};
use k8s_openapi::serde::de::DeserializeOwned;
use k8s_openapi::serde::{Deserialize, Serialize};
use serde_json::Value;

/// Nothing here would act on the first, and the second comes with its definition.
const NOT_SERVED: [&str; 2] = ["NetworkPolicy", "VolumeGroupSnapshotClass"];

/// What is left of an object in its type: unknown fields are not.
fn through<T: DeserializeOwned + Serialize>(object: &Value) -> Value {
    let typed = T::deserialize(object).unwrap_or_else(|error| panic!("{error}: {object}"));
    serde_json::to_value(typed).expect("plain data")
}

fn typed(object: &Value) -> Value {
    match object["kind"].as_str().unwrap_or_default() {
        "CSIDriver" => through::<storage::v1::CSIDriver>(object),
        "ClusterRole" => through::<rbac::v1::ClusterRole>(object),
        "ClusterRoleBinding" => through::<rbac::v1::ClusterRoleBinding>(object),
        "ConfigMap" => through::<core::v1::ConfigMap>(object),
        "DaemonSet" => through::<apps::v1::DaemonSet>(object),
        "Deployment" => through::<apps::v1::Deployment>(object),
        "Job" => through::<batch::v1::Job>(object),
        "Namespace" => through::<core::v1::Namespace>(object),
        "NetworkPolicy" => through::<networking::v1::NetworkPolicy>(object),
        "PodDisruptionBudget" => through::<policy::v1::PodDisruptionBudget>(object),
        "ResourceQuota" => through::<core::v1::ResourceQuota>(object),
        "Role" => through::<rbac::v1::Role>(object),
        "RoleBinding" => through::<rbac::v1::RoleBinding>(object),
        "Service" => through::<core::v1::Service>(object),
        "ServiceAccount" => through::<core::v1::ServiceAccount>(object),
        "StatefulSet" => through::<apps::v1::StatefulSet>(object),
        "StorageClass" => through::<storage::v1::StorageClass>(object),
        // Newer than our types, or no kinds of Kubernetes itself.
        "VolumeAttributesClass" | "VolumeSnapshotClass" | "VolumeGroupSnapshotClass" => object.clone(),
        other => panic!("the chart has a new kind, {other}: name its type here"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rendered_chart_is_valid_and_is_taken() {
    for files in [&["cairn", "snapshots-and-groups", "volume-attributes-classes"][..], &["one-node", "snapshots"]] {
        let stand = Stand::start().await;
        for file in files {
            let path = format!("{}/../../../deploy/kubernetes/{file}.yaml", env!("CARGO_MANIFEST_DIR"));
            let text = std::fs::read_to_string(path).expect("rendered");
            let documents =
                serde_yaml_ng::Deserializer::from_str(&text).map(|one| Value::deserialize(one).expect("YAML"));
            let mut served = Vec::new();
            for object in documents.filter(|object| !object.is_null()) {
                assert_eq!(typed(&object), object, "in {file}");
                if !NOT_SERVED.iter().any(|kind| object["kind"] == *kind) {
                    served.push(object.to_string());
                }
            }
            let applied = stand.kubectl_in("apply --validate=strict -f -", &served.join("\n")).await;
            assert_eq!(applied.matches(" created\n").count(), served.len(), "{applied}");
        }
        stand.stop().await;
    }
}
