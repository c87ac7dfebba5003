//! JSON output. A message has the same form as in the REST API, and its keys are stable.

use bellwether_proto::v1;
use prost::{Message, Name};
use serde_json::{Value, json};

/// [`bellwether_schema::to_json`] as a method of messages and of lists of them.
pub trait ToJson {
    fn to_json(&self) -> Value;
}

impl<M: Message + Name> ToJson for M {
    fn to_json(&self) -> Value {
        bellwether_schema::to_json(self)
    }
}

impl<M: Message + Name> ToJson for [M] {
    fn to_json(&self) -> Value {
        self.iter().map(bellwether_schema::to_json).collect()
    }
}

/// The cluster's status in the JSON form of earlier releases, which differs from the REST API's in two keys.
pub fn status_json(status: &v1::ClusterStatus) -> Value {
    let mut json = status.to_json();
    // Release 0.1 sends no version.
    json["cluster_version"] = json!(status.cluster_version.max(1));
    for (release, names) in &status.node_releases {
        json["node_releases"][release.as_str()] = json!(names.nodes);
    }
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_uses_the_api_field_names_and_includes_unset_fields() {
        let vm = v1::Vm {
            id: "1".into(),
            spec: Some(v1::VmSpec { name: "web".into(), ..Default::default() }),
            state_file: Some(v1::StateFile { hash: vec![0, 255], ..Default::default() }),
            ..Default::default()
        };
        let value = vm.to_json();
        assert_eq!(value["spec"]["name"], "web");
        assert_eq!(value["state_file"]["hash"], "00ff");
        assert_eq!(v1::Vm::default().to_json()["state_file"], Value::Null);
        assert_eq!([v1::Event::default()].to_json().as_array().map(Vec::len), Some(1));
        assert_eq!(v1::Node::default().to_json()["heard_ms_ago"], Value::Null);
    }

    #[test]
    fn the_cluster_status_keeps_its_released_form() {
        let mut status = v1::ClusterStatus::default();
        status.node_releases.insert("0.2.0".into(), v1::NodeNames { nodes: vec!["n1".into()] });
        let value = status_json(&status);
        assert_eq!(value["cluster_version"], 1);
        assert_eq!(value["node_releases"], json!({ "0.2.0": ["n1"] }));
    }
}
