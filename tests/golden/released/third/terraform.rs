//! The Terraform provider's state and schema. These tests call our provider as Terraform does.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};

use self::plugin::provider_client::ProviderClient;
use self::shutdown::grpc_controller_client::GrpcControllerClient;
use super::Stored;
use crate::program;

#[allow(dead_code, clippy::all, clippy::pedantic, reason = "generated")]
mod plugin {
    tonic::include_proto!("tfplugin6");
}

#[allow(dead_code, clippy::all, clippy::pedantic, reason = "generated")]
mod shutdown {
    tonic::include_proto!("plugin");
}

struct Provider {
    process: Child,
    socket: PathBuf,
    endpoint: Endpoint,
    /// A killed provider leaves its socket here.
    _temporary: tempfile::TempDir,
}

impl Provider {
    async fn connect(&self) -> Channel {
        let socket = self.socket.clone();
        let connector = tower::service_fn(move |_| {
            let connecting = UnixStream::connect(socket.clone());
            async { connecting.await.map(TokioIo::new) }
        });
        self.endpoint.connect_with_connector(connector).await.unwrap()
    }
}

async fn start_provider() -> (Provider, ProviderClient<Channel>) {
    let temporary = tempfile::tempdir().unwrap();
    let mut command = Command::new(program("terraform-provider-bellwether"));
    command.env("TMPDIR", temporary.path());
    command.env("TF_PLUGIN_MAGIC_COOKIE", "1").stdout(Stdio::piped()).kill_on_drop(true);
    let mut process = command.spawn().expect("the programs are built");
    let mut line = String::new();
    BufReader::new(process.stdout.take().unwrap()).read_line(&mut line).await.unwrap();
    let ["1", "6", "unix", socket, "grpc", certificate] =
        Vec::from_iter(line.trim().split('|'))[..]
    else {
        panic!("the handshake is {line}");
    };
    let padded = certificate.len().next_multiple_of(4);
    let pem = format!(
        "-----BEGIN CERTIFICATE-----\n{certificate:=<padded$}\n-----END CERTIFICATE-----\n"
    );
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(pem));
    let endpoint = Endpoint::from_static("https://localhost").tls_config(tls).unwrap();
    let provider = Provider { process, socket: socket.into(), endpoint, _temporary: temporary };
    let client = ProviderClient::new(provider.connect().await);
    (provider, client)
}

#[tokio::test]
async fn the_provider_accepts_a_second_connection_and_ends_on_request() {
    let (mut provider, mut first) = start_provider().await;
    first.get_provider_schema(plugin::Nothing {}).await.unwrap();
    drop(first);
    let second = provider.connect().await;
    ProviderClient::new(second.clone()).get_provider_schema(plugin::Nothing {}).await.unwrap();
    GrpcControllerClient::new(second).shutdown(shutdown::Nothing {}).await.unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(30), provider.process.wait()).await;
    assert!(ended.unwrap().unwrap().success());
    assert!(!provider.socket.exists());
}

/// Objects may have gained attributes. Everything else must be equal.
fn assert_value_kept(path: &str, released: &Value, ours: &rmpv::Value) {
    match released {
        Value::Object(members) => {
            assert!(ours.is_map(), "{path}");
            for (name, member) in members {
                assert_value_kept(&format!("{path}.{name}"), member, &ours[name.as_str()]);
            }
        }
        Value::Array(items) => {
            assert_eq!(ours.as_array().map(Vec::len), Some(items.len()), "{path}");
            for (index, item) in items.iter().enumerate() {
                assert_value_kept(&format!("{path}[{index}]"), item, &ours[index]);
            }
        }
        Value::String(text) => assert_eq!(ours.as_str(), Some(text.as_str()), "{path}"),
        Value::Number(number) => assert_eq!(ours.as_f64(), number.as_f64(), "{path}"),
        Value::Bool(flag) => assert_eq!(ours.as_bool(), Some(*flag), "{path}"),
        Value::Null => assert!(ours.is_nil(), "{path}"),
    }
}

#[tokio::test]
async fn the_provider_reads_every_attribute_of_the_released_state() {
    let state = Stored::unpack().json("terraform/terraform.tfstate");
    let resources = state["resources"].as_array().unwrap();
    assert_eq!(resources.len(), 6);
    let (_process, mut provider) = start_provider().await;
    for resource in resources {
        let kind = resource["type"].as_str().unwrap();
        let released = &resource["instances"][0]["attributes"];
        let state = Some(plugin::StoredState { json: released.to_string().into_bytes() });
        let request = plugin::Stored { kind: kind.into(), state };
        let reply = provider.upgrade_resource_state(request).await.unwrap().into_inner();
        assert_eq!(reply.diagnostics, []);
        let ours = rmpv::decode::read_value(&mut &*reply.value.unwrap().msgpack).unwrap();
        assert_value_kept(kind, released, &ours);
    }
}

fn assert_attributes_kept(path: &str, block: &Value, ours: &[plugin::Attribute]) {
    for ours in ours.iter().filter(|it| it.required) {
        let name = &ours.name;
        assert_eq!(block["attributes"][name]["required"], true, "{path}.{name} is now required");
    }
    for (name, released) in block["attributes"].as_object().unwrap() {
        let path = format!("{path}.{name}");
        let Some(ours) = ours.iter().find(|it| it.name == *name) else { panic!("{path} is gone") };
        let was_input = released["required"] == true || released["optional"] == true;
        assert!(!was_input || ours.required || ours.optional, "{path} cannot be set");
        assert!(released["computed"] != true || ours.computed, "{path} is not computed");
        assert_eq!(released["sensitive"] == true, ours.sensitive, "{path}");
        if let Some(nested) = &ours.nested {
            let released = &released["nested_type"];
            let modes = json!({ "single": 1, "list": 2 });
            assert_eq!(modes[released["nesting_mode"].as_str().unwrap()], nested.nesting, "{path}");
            assert_attributes_kept(&path, released, &nested.attributes);
        } else {
            assert_eq!(
                released["type"],
                serde_json::from_slice::<Value>(&ours.r#type).unwrap(),
                "{path}"
            );
        }
    }
}

#[tokio::test]
async fn the_provider_keeps_the_released_schema() {
    let printed = Stored::unpack().json("terraform/schema.json");
    let released = &printed["provider_schemas"]["bellwether.local/bellwether/bellwether"];
    let (_process, mut provider) = start_provider().await;
    let ours = provider.get_provider_schema(plugin::Nothing {}).await.unwrap().into_inner();
    let settings = ours.provider.unwrap().block.unwrap().attributes;
    assert_attributes_kept("provider", &released["provider"]["block"], &settings);
    for (key, ours) in
        [("resource_schemas", ours.resources), ("data_source_schemas", ours.data_sources)]
    {
        for (name, schema) in released[key].as_object().unwrap() {
            assert_attributes_kept(
                name,
                &schema["block"],
                &ours[name].block.as_ref().unwrap().attributes,
            );
        }
    }
}
