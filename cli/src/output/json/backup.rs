//! The JSON form of backups, repositories and policies.

use bellwether_proto::v1;
use serde_json::{Value, json};

use super::ToJson;

impl ToJson for v1::Repository {
    fn to_json(&self) -> Value {
        let Self { name, location, id, created, health, problem } = self;
        json!({
            "name": name, "location": location.to_json(), "id": id, "created": created,
            "health": health, "problem": problem,
        })
    }
}

impl ToJson for v1::RepositoryLocation {
    fn to_json(&self) -> Value {
        let Self { path, s3_url, s3_region, s3_ca_pem } = self;
        json!({ "path": path, "s3_url": s3_url, "s3_region": s3_region, "s3_ca_pem": s3_ca_pem })
    }
}

impl ToJson for v1::Backup {
    fn to_json(&self) -> Value {
        let Self {
            id,
            vm,
            vm_id,
            at_ms,
            consistency,
            consistency_note,
            group,
            policy,
            files,
            read_bytes,
            stored_bytes,
            pause_us,
            duration_ms,
            repository,
            problem: _,
            vm_name,
            vm_exists,
            is_damaged,
        } = self;
        json!({
            "id": id, "vm": vm, "vm_id": vm_id, "at_ms": at_ms, "consistency": consistency,
            "consistency_note": consistency_note, "group": group, "policy": policy,
            "files": files.to_json(), "read_bytes": read_bytes, "stored_bytes": stored_bytes,
            "pause_us": pause_us, "duration_ms": duration_ms, "repository": repository,
            "vm_name": vm_name, "vm_exists": vm_exists, "is_damaged": is_damaged,
        })
    }
}

impl ToJson for v1::BackupFile {
    fn to_json(&self) -> Value {
        let Self { name, bytes, method, method_note } = self;
        json!({ "name": name, "bytes": bytes, "method": method, "method_note": method_note })
    }
}

impl ToJson for v1::BackupProgress {
    fn to_json(&self) -> Value {
        let Self {
            step,
            bytes,
            total_bytes,
            done,
            backups,
            backup_count,
            damaged,
            freed_bytes,
            vm_id,
            notes,
            task: _,
            vm_name,
        } = self;
        json!({
            "step": step, "bytes": bytes, "total_bytes": total_bytes, "done": done,
            "backups": backups.to_json(), "backup_count": backup_count,
            "damaged": damaged.to_json(), "freed_bytes": freed_bytes, "vm_id": vm_id,
            "vm_name": vm_name, "notes": notes,
        })
    }
}

impl ToJson for v1::BackupDamage {
    fn to_json(&self) -> Value {
        let Self { id, vm, at_ms, problem } = self;
        json!({ "id": id, "vm": vm, "at_ms": at_ms, "problem": problem })
    }
}

impl ToJson for v1::Retention {
    fn to_json(&self) -> Value {
        let Self { last, hourly, daily, weekly, monthly } = self;
        json!({
            "last": last, "hourly": hourly, "daily": daily, "weekly": weekly, "monthly": monthly,
        })
    }
}

impl ToJson for v1::BackupPolicy {
    fn to_json(&self) -> Value {
        let Self {
            name,
            repository,
            vms,
            tags,
            schedule,
            time_zone,
            keep,
            bytes_per_s,
            verify_schedule,
            together,
            no_freeze,
            next_run_ms,
            last_run_ms,
            last_error,
            last_verify_ms,
            last_verify_error,
            covered,
            running,
            verifying,
        } = self;
        json!({
            "name": name, "repository": repository, "vms": vms, "tags": tags, "schedule": schedule,
            "time_zone": time_zone, "keep": keep.to_json(), "bytes_per_s": bytes_per_s,
            "verify_schedule": verify_schedule, "together": together, "no_freeze": no_freeze,
            "next_run_ms": next_run_ms, "last_run_ms": last_run_ms, "last_error": last_error,
            "last_verify_ms": last_verify_ms, "last_verify_error": last_verify_error,
            "running": running, "verifying": verifying,
            "covered": covered,
        })
    }
}

impl ToJson for v1::BackupStatus {
    fn to_json(&self) -> Value {
        let Self { vms } = self;
        json!({ "vms": vms.to_json() })
    }
}

impl ToJson for v1::VmBackupStatus {
    fn to_json(&self) -> Value {
        let Self {
            vm,
            last_at_ms,
            repository,
            consistency,
            last_error,
            policies,
            running,
            state,
            problem,
        } = self;
        json!({
            "vm": vm, "last_at_ms": last_at_ms, "repository": repository,
            "consistency": consistency, "last_error": last_error, "policies": policies,
            "running": running.to_json(), "state": state, "problem": problem,
        })
    }
}
