//! JSON output. The keys are the field names of the protobuf messages, and are stable.
//!
//! Each message is destructured field by field, so that adding a field to the API fails to compile until its JSON
//! form is defined here.

mod backup;
mod dr;
mod vm;

use bellwether_proto::v1;
use serde_json::{Value, json};

/// The JSON form of a message.
pub trait ToJson {
    fn to_json(&self) -> Value;
}

impl<T: ToJson> ToJson for Vec<T> {
    fn to_json(&self) -> Value {
        self.iter().map(ToJson::to_json).collect()
    }
}

impl<T: ToJson> ToJson for Option<T> {
    fn to_json(&self) -> Value {
        self.as_ref().map_or(Value::Null, ToJson::to_json)
    }
}

impl ToJson for v1::ClusterStatus {
    fn to_json(&self) -> Value {
        let Self {
            cluster_id,
            name,
            storage,
            leader,
            term,
            last_applied,
            controllers,
            nodes_online,
            nodes_total,
            vms_running,
            vms_total,
            settings,
            cluster_version,
            node_releases,
            recovery,
            failover_suspensions,
            shutdown,
        } = self;
        let node_releases: serde_json::Map<String, Value> = node_releases
            .iter()
            .map(|(release, nodes)| (release.clone(), json!(nodes.nodes)))
            .collect();
        json!({
            "cluster_id": cluster_id, "name": name, "storage": storage, "leader": leader,
            "recovery": recovery.as_ref().map(ToJson::to_json),
            "term": term, "last_applied": last_applied, "controllers": controllers.to_json(),
            "nodes_online": nodes_online, "nodes_total": nodes_total,
            "vms_running": vms_running, "vms_total": vms_total, "settings": settings.to_json(),
            "cluster_version": cluster_version.max(&1), "node_releases": node_releases,
            "failover_suspensions": failover_suspensions.to_json(),
            "shutdown": shutdown.to_json(),
        })
    }
}

impl ToJson for v1::ClusterSettings {
    fn to_json(&self) -> Value {
        let Self {
            reserve_nodes,
            quarantine_exits,
            quarantine_window_s,
            quarantine_s,
            pre_copy_mib_s,
            reserve_domain,
            return_after_drain,
            enforce_rules,
            balance,
            balance_threshold_percent,
            host_shutdown,
            migrate_via,
            migration_network,
        } = self;
        json!({
            "reserve_nodes": reserve_nodes, "quarantine_exits": quarantine_exits,
            "quarantine_window_s": quarantine_window_s, "quarantine_s": quarantine_s,
            "pre_copy_mib_s": pre_copy_mib_s, "reserve_domain": reserve_domain,
            "return_after_drain": return_after_drain, "enforce_rules": enforce_rules,
            "balance": balance, "balance_threshold_percent": balance_threshold_percent,
            "host_shutdown": host_shutdown, "migrate_via": migrate_via,
            "migration_network": migration_network,
        })
    }
}

impl ToJson for v1::ControllerStatus {
    fn to_json(&self) -> Value {
        let Self {
            member,
            leader,
            voter,
            matched,
            heard_ms_ago,
            silent,
            release,
            max_cluster_version,
            site,
            rack,
            web_url,
        } = self;
        json!({
            "member": member.to_json(), "leader": leader, "voter": voter, "matched": matched,
            "heard_ms_ago": heard_ms_ago, "silent": silent,
            "release": release, "max_cluster_version": max_cluster_version,
            "site": site, "rack": rack, "web_url": web_url,
        })
    }
}

impl ToJson for v1::Member {
    fn to_json(&self) -> Value {
        let Self { id, name, address, ports } = self;
        json!({ "id": id, "name": name, "address": address, "ports": ports.to_json() })
    }
}

impl ToJson for v1::Ports {
    fn to_json(&self) -> Value {
        let Self { api, raft, join, agent } = self;
        json!({ "api": api, "raft": raft, "join": join, "agent": agent })
    }
}

impl ToJson for v1::Node {
    fn to_json(&self) -> Value {
        let Self {
            id,
            name,
            address,
            phase,
            boot_id,
            memory_mib,
            memory_used_mib,
            vcpus,
            vcpus_used,
            version,
            vms,
            heard_ms_ago,
            reason,
            quarantine_left_s,
            losses,
            proofs,
            storage,
            processor,
            cpu_level,
            capabilities,
            site,
            rack,
            jail,
            fencing,
            vms_waiting_for_lease,
            returning_vms,
            not_returned,
        } = self;
        json!({
            "id": id, "name": name, "address": address, "phase": phase, "boot_id": boot_id,
            "memory_mib": memory_mib, "memory_used_mib": memory_used_mib,
            "vcpus": vcpus, "vcpus_used": vcpus_used, "version": version, "vms": vms,
            "heard_ms_ago": heard_ms_ago, "reason": reason,
            "quarantine_left_s": quarantine_left_s, "losses": losses,
            "proofs": proofs.to_json(), "storage": storage,
            "processor": processor.to_json(), "cpu_level": cpu_level, "capabilities": capabilities,
            "site": site, "rack": rack, "jail": jail,
            "fencing": fencing.to_json(), "vms_waiting_for_lease": vms_waiting_for_lease,
            "returning_vms": returning_vms, "not_returned": not_returned,
        })
    }
}

impl ToJson for v1::HostLabels {
    fn to_json(&self) -> Value {
        let Self { name, site, rack } = self;
        json!({ "name": name, "site": site, "rack": rack })
    }
}

impl ToJson for v1::Processor {
    fn to_json(&self) -> Value {
        let Self { vendor, features, address_bits, tsc_khz, scales_tsc } = self;
        json!({
            "vendor": vendor, "features": features, "address_bits": address_bits,
            "tsc_khz": tsc_khz, "scales_tsc": scales_tsc,
        })
    }
}

impl ToJson for v1::ProofOutlook {
    fn to_json(&self) -> Value {
        let Self { proof, arbiter, after_ms, text } = self;
        json!({ "proof": proof, "arbiter": arbiter, "after_ms": after_ms, "text": text })
    }
}

impl ToJson for v1::FencingOutlook {
    fn to_json(&self) -> Value {
        let Self { storage, method, after_ms, reason } = self;
        json!({ "storage": storage, "method": method, "after_ms": after_ms, "reason": reason })
    }
}

impl ToJson for v1::Task {
    fn to_json(&self) -> Value {
        let Self {
            id,
            kind,
            vm_id,
            vm_name,
            step,
            outcome,
            error,
            created_at_ms,
            ended_at_ms,
            source,
            destination,
            requested_by,
            measures,
            fence_proof,
            log,
            subject,
            via,
            operation,
            activity,
            cancelled,
        } = self;
        json!({
            "id": id, "kind": kind, "vm_id": vm_id, "vm_name": vm_name, "step": step,
            "outcome": outcome, "error": error, "created_at_ms": created_at_ms,
            "ended_at_ms": ended_at_ms, "source": source, "destination": destination,
            "requested_by": requested_by, "measures": measures, "fence_proof": fence_proof,
            "log": log.to_json(), "subject": subject, "via": via,
            "operation": operation, "activity": activity, "cancelled": cancelled,
        })
    }
}

impl ToJson for v1::TaskLine {
    fn to_json(&self) -> Value {
        let Self { at_ms, text } = self;
        json!({ "at_ms": at_ms, "text": text })
    }
}

impl ToJson for v1::Finding {
    fn to_json(&self) -> Value {
        let Self { node, check, verdict, text } = self;
        json!({ "node": node, "check": check, "verdict": verdict, "text": text })
    }
}

impl ToJson for v1::Event {
    fn to_json(&self) -> Value {
        let Self { seq, at_ms, level, vm, node, task, text } = self;
        json!({
            "seq": seq, "at_ms": at_ms, "level": level, "vm": vm, "node": node, "task": task,
            "text": text,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_those_of_the_contract_and_nothing_is_left_out() {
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
        assert_eq!(vec![v1::Event::default()].to_json().as_array().map(Vec::len), Some(1));
        assert_eq!(v1::Node::default().to_json()["heard_ms_ago"], Value::Null);
    }
}
