//! Firewall rules of networks and NICs, and the quarantine of VMs.

use bellwether_proto::v1;
use serde_json::json;

use super::view;
use crate::args::{FirewallRuleArgs, QuarantineArgs, VmFirewallArgs};
use crate::client::{Cluster, Networks};
use crate::commands::{Session, vm};
use crate::exit::{Failure, Subject};
use crate::output::{ToJson, escape};

/// The new rules; `None` if they are only to be shown.
fn replacement(args: &FirewallRuleArgs) -> Option<Vec<String>> {
    if !args.clear && args.rules.is_empty() {
        return None;
    }
    Some(args.rules.iter().map(ToString::to_string).collect())
}

async fn set(
    cluster: &Cluster,
    owner: &str,
    subject: &Subject,
    request: v1::SetFirewallRequest,
) -> Result<(), Failure> {
    let call = async |mut client: Networks| client.set_firewall(request.clone()).await;
    cluster.change(&format!("set the firewall rules of {owner}"), subject, call).await.map(drop)
}

pub(super) async fn of_network(
    session: &Session<'_>,
    cluster: &Cluster,
    network: String,
    args: &FirewallRuleArgs,
) -> Result<(), Failure> {
    let owner = format!("network {network}");
    let rules = match replacement(args) {
        None => super::get(cluster, &network).await?.firewall,
        Some(rules) => {
            let network = network.clone();
            let wanted = rules.clone();
            let request = v1::SetFirewallRequest { network, rules: wanted, ..Default::default() };
            set(cluster, &owner, &Subject::Cluster, request).await?;
            rules
        }
    };
    let json = json!({ "network": network, "firewall": rules });
    let empty = format!("{} has no firewall rules", escape(&owner));
    session.output.table(&json, &view::rules(&rules), &empty)
}

pub async fn vm_firewall(session: &Session<'_>, args: VmFirewallArgs) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let owner = format!("VM {}", args.vm);
    let mac = args.mac.map(|mac| mac.to_string());
    if let Some(rules) = replacement(&args.rules) {
        let vm = args.vm.clone();
        let mac = mac.clone().unwrap_or_default();
        let request = v1::SetFirewallRequest { vm, mac, rules, ..Default::default() };
        set(&cluster, &owner, &Subject::Vm(args.vm.clone()), request).await?;
    }
    let known = vm::get(&cluster, &args.vm).await?;
    let mut nics = known.networks;
    nics.retain(|nic| mac.as_ref().is_none_or(|mac| nic.mac == *mac));
    let networks = super::all(&cluster).await?;
    if known.quarantined {
        session.output.warning(&format!("{owner} is in quarantine, which overrides its rules"));
    }
    let json =
        json!({ "vm": args.vm, "quarantined": known.quarantined, "networks": nics.to_json() });
    let on_nic = mac.map(|mac| format!(" for a NIC with the address {mac}")).unwrap_or_default();
    let empty = format!("{} has no firewall rules{on_nic}", escape(&owner));
    session.output.table(&json, &view::nic_rules(&nics, &networks), &empty)
}

pub async fn quarantine(session: &Session<'_>, args: QuarantineArgs) -> Result<(), Failure> {
    let QuarantineArgs { vm, allow, release } = args;
    let allow: Vec<String> = allow.iter().map(ToString::to_string).collect();
    let request = v1::QuarantineRequest { vm: vm.clone(), allow: allow.clone(), release };
    let what = format!("{} VM {vm}", if release { "end the quarantine of" } else { "quarantine" });
    let call = async |mut client: Networks| client.quarantine_vm(request.clone()).await;
    session.cluster()?.change(&what, &Subject::Vm(vm.clone()), call).await?;
    let text = match (release, allow.join(", ")) {
        (true, _) => format!("VM {vm} is not in quarantine any more."),
        (false, list) if list.is_empty() => format!("VM {vm} is cut off from the network."),
        (false, list) => format!("VM {vm} is cut off from the network, except from {list}."),
    };
    let json = json!({ "vm": vm, "quarantined": !release, "quarantine_allow": allow });
    session.output.result(&json, || escape(&text))
}
