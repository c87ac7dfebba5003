//! The permissions that a definition needs. The guard checks only `vm.view` for it.

use anyhow::{Result, ensure};
use bellwether_cluster_tests::Options;
use bellwether_cluster_tests::backup::Site;
use bellwether_cluster_tests::rest::Rest;
use serde_json::json;

#[tokio::test]
async fn each_change_in_a_definition_needs_its_own_permission() -> Result<()> {
    let site = Site::without_repository(Options::patient(1)).await?;
    site.new_recovery_key().await?;
    site.bell("pool create team").await?;
    site.bell("vm create foreign --memory 64M --no-nic --disk size=1M").await?;
    let (rest, tenant) = (
        Rest::new(&site.cluster, 1)?,
        site.bell("token create t --role operator --pool team").await?,
    );
    let admin = rest.with_token(&site.cluster.token("a", "admin").await?);
    let viewer = rest.with_token(&site.cluster.token("v", "viewer").await?);
    let tenant = rest.with_token(tenant["token"].as_str().unwrap_or_default());
    let new = json!({ "memory_mib": 64, "disks": [{ "size_mib": 2 }, { "name": "data", "size_mib": 1 }] });
    for (caller, mut definition, status, text) in [
        (&viewer, new.clone(), 403, "vm.create"),
        (&tenant, new.clone(), 200, "create disk data"),
        (&viewer, json!({ "vcpus": 2 }), 403, "vm.edit"),
        (&viewer, json!({ "state": "running" }), 403, "vm.power"),
        (&viewer, json!({ "state": "absent" }), 403, "vm.delete"),
        (
            &viewer,
            json!({ "disks": [{ "size_mib": 3 }, { "name": "data" }] }),
            403,
            "volume.manage",
        ),
        (&tenant, json!({ "pool": "", "memory_mib": 96 }), 403, "access.manage"),
        (&tenant, json!({ "encrypt": true }), 403, "storage.manage"),
        (&tenant, json!({ "kernel": "/boot/vmlinuz" }), 403, "host.paths"),
        (
            &tenant,
            json!({ "disks": [{}, { "name": "foreign-0", "size_mib": 1 }] }),
            409,
            "foreign-0",
        ),
        (&viewer, json!({ "vcpus": 1 }), 200, r#""changes":[]"#),
        (
            &admin,
            json!({ "disks": [{}, { "name": "foreign-0", "size_mib": 9 }] }),
            409,
            "another VM",
        ),
        (&tenant, json!({ "disks": [{}, {}] }), 409, "a name"),
        (&tenant, new, 200, r#""changes":[]"#),
        (&tenant, json!({ "disks": [{ "name": "data" }] }), 200, "detach disk web-0"),
        (&tenant, json!({ "state": "absent" }), 200, "disk data is kept"),
        (
            &admin,
            json!({ "pool": "team", "encrypt": true, "disks": [{ "name": "data" }] }),
            200,
            ".luks",
        ),
    ] {
        definition["name"] = "web".into();
        let reply =
            caller.post("/api/v1/definitions/apply", json!({ "definition": definition })).await?;
        ensure!(
            reply.status == status && reply.text.contains(text),
            "{definition}: {} {}",
            reply.status,
            reply.text
        );
    }
    ensure!(
        tenant.post("/api/v1/definitions/plan", json!({ "vm": "foreign" })).await?.status == 404
    );

    // The plan of a deletion has the real refusal, but does not name another pool's VM to a tenant.
    site.bell("vm set foreign --after web").await?;
    let absent = json!({ "definition": { "name": "web", "state": "absent" } });
    for (caller, sees_it) in [(&admin, true), (&tenant, false)] {
        let plan = caller.post("/api/v1/definitions/plan", absent.clone()).await?.text;
        ensure!(plan.contains("cannot delete VM web"), "{plan}");
        ensure!(plan.contains("foreign") == sees_it, "{plan}");
    }
    site.cluster.finish()
}

#[tokio::test]
async fn an_invalid_setting_is_refused_before_the_first_step() -> Result<()> {
    let site = Site::without_repository(Options::patient(1)).await?;
    site.bell("vm create web --memory 64M --no-nic --disk size=1M").await?;
    let admin = Rest::new(&site.cluster, 1)?.with_token(&site.cluster.token("a", "admin").await?);
    for name in ["web", "new"] {
        for (settings, cause) in [
            (json!({ "memory_target_mib": "1G" }), "out of range"),
            (json!({ "initrd": "rel" }), "absolute path"),
        ] {
            let definition = json!({
                "name": name, "description": "half", "memory_mib": 64, "settings": settings,
                "kernel": "/vmlinuz",
                "disks": [{ "size_mib": 1 }, { "name": "data", "size_mib": 1 }],
            });
            let request = json!({ "definition": definition });
            let plan = admin.post("/api/v1/definitions/plan", request.clone()).await?;
            let problem = plan.json["problem"].as_str().unwrap_or_default();
            ensure!(problem.contains(cause), "{definition}: {}", plan.text);
            let reply = admin.post("/api/v1/definitions/apply", request).await?;
            ensure!(reply.status == 400 && reply.text.contains(cause), "{}", reply.text);
        }
    }
    ensure!(site.cluster.admin().vm("web").await?.description.is_empty());

    // Terraform sends the first two, and fails on a problem.
    let disks = json!([{ "size_mib": 1 }, { "name": "data", "size_mib": 1 }]);
    for request in [
        json!({ "definition": { "name": "new" } }),
        json!({ "vm": "web", "definition": {}, "clear": ["disks"] }),
        json!({ "definition": { "name": "web", "disks": disks, "start_after": ["later"] } }),
    ] {
        let plan = admin.post("/api/v1/definitions/plan", request.clone()).await?;
        ensure!(plan.json["problem"] == "", "{request}: {}", plan.text);
    }
    site.cluster.finish()
}
