//! Sends commands to Ceph's monitors, through an agent.

use std::time::Duration;

use bellwether_core::storage::ceph::plan::{GROUPS_MIN, Order};
use bellwether_core::storage::ceph::snapshot::{DATA_POOL, METADATA_POOL, Snapshot};
use bellwether_proto::v1;
use bellwether_proto::v1::host_managed_ceph_client::HostManagedCephClient;
use bellwether_types::ceph::{BLOCKLIST_S, FILE_SYSTEM, host_name};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::{agent, call_timeout, maps};
use crate::base::agents::within;
use crate::base::commit::confirm;
use crate::base::controller::Controller;
use crate::base::error::Error;

/// The size for which an OSD has the CRUSH weight 1.
const TIB: f64 = (1_u64 << 40) as f64;

pub struct Monitors {
    agent: HostManagedCephClient<Channel>,
    pub term: u64,
    timeout: Duration,
}

impl Monitors {
    /// Reads Ceph through the first monitor's node that reaches the quorum.
    pub async fn read(controller: &Controller) -> Result<(Self, Snapshot), Error> {
        let (term, timeout) = (confirm(controller).await?.term, call_timeout(controller));
        let hosts = controller.state().ceph.as_ref().map(|it| it.hosts.clone()).unwrap_or_default();
        let mut attempts = FuturesUnordered::new();
        for host in hosts.into_iter().filter(|it| it.is_monitor) {
            attempts.push(async move {
                let monitors = Self { agent: agent(controller, host.node)?, term, timeout };
                monitors.send(json!({"prefix": "osd stat"})).await.map(|_| monitors)
            });
        }
        while let Some(attempt) = attempts.next().await {
            if let Ok(monitors) = attempt {
                return maps::read(&monitors).await.map(|seen| (monitors, seen));
            }
        }
        Err(Error::refused("Ceph does not answer; see `bell storage ceph status`"))
    }

    pub async fn send(&self, command: Value) -> Result<String, Error> {
        let request =
            within(self.timeout, v1::CephCommand { term: self.term, json: command.to_string() });
        Ok(self.agent.clone().run_ceph_command(request).await?.into_inner().text)
    }

    pub async fn ask<T: DeserializeOwned>(&self, words: &str) -> Result<T, Error> {
        serde_json::from_str(&self.send(json!({"prefix": words, "format": "json"})).await?).map_err(
            |error| Error::internal(format!("cannot parse the output of `ceph {words}`: {error}")),
        )
    }

    pub async fn carry_out(&self, orders: Vec<Order>) -> Result<(), Error> {
        for order in orders {
            tracing::info!(?order, "changing Ceph");
            for command in commands(order) {
                self.send(command).await?;
            }
        }
        Ok(())
    }
}

/// The last command is the one whose effect the plan looks for, so an interrupted order is repeated.
fn commands(order: Order) -> Vec<Value> {
    let setting = |name: &str, value: u64| json!({"prefix": "config set", "who": "mon", "name": name, "value": value.to_string()});
    let of_fs = |name: &str, value: &str| json!({"prefix": "fs set", "fs_name": FILE_SYSTEM, "var": name, "val": value});
    match order {
        Order::CreatePool(pool) => {
            let groups = if pool == DATA_POOL { GROUPS_MIN } else { 16 };
            vec![json!({"prefix": "osd pool create", "pool": pool, "pg_num": groups, "size": 1})]
        }
        // Ceph itself sets the minimum for I/O: two of three copies, or one of two.
        Order::SetCopies { pool, copies } => vec![
            // With two hosts, only one can report that an OSD of the other hangs.
            setting("mon_osd_min_down_reporters", if copies > 2 { 2 } else { 1 }),
            json!({"prefix": "osd pool set", "pool": pool, "var": "size", "val": copies.to_string(), "yes_i_really_mean_it": true}),
        ],
        Order::CreateFileSystem => vec![
            setting("mon_osd_blocklist_default_expire", BLOCKLIST_S),
            json!({"prefix": "fs new", "fs_name": FILE_SYSTEM, "metadata": METADATA_POOL, "data": DATA_POOL}),
            of_fs("allow_standby_replay", "true"),
            of_fs("allow_new_snaps", "false"),
            of_fs("max_file_size", &(64_u64 << 40).to_string()),
        ],
        Order::SetGroups(groups) => [("pg_autoscale_mode", "off".into()), ("pg_num", groups.to_string())]
            .map(|(name, value)| json!({"prefix": "osd pool set", "pool": DATA_POOL, "var": name, "val": value}))
            .into(),
        Order::Hold { node, is_held } => {
            let prefix = if is_held { "osd set-group" } else { "osd unset-group" };
            vec![json!({"prefix": prefix, "flags": "noout", "who": [host_name(node)]})]
        }
        Order::SetWeight { osd, bytes } => vec![
            json!({"prefix": "osd crush reweight", "name": format!("osd.{osd}"), "weight": bytes as f64 / TIB}),
        ],
        Order::SetStandbyReplay(is_on) => vec![of_fs("allow_standby_replay", &is_on.to_string())],
        Order::RequireRelease(release) => vec![json!({"prefix": "osd require-osd-release", "release": release})],
        Order::Purge(osd) => vec![
            json!({"prefix": "osd down", "ids": [osd.to_string()]}),
            json!({"prefix": "auth rm", "entity": format!("osd.{osd}")}),
            json!({"prefix": "osd crush rm", "name": format!("osd.{osd}")}),
            json!({"prefix": "osd rm", "ids": [osd.to_string()]}),
        ],
        Order::RemoveMonitor(node) => vec![json!({"prefix": "mon rm", "name": host_name(node)})],
    }
}
