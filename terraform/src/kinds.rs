//! The kinds of resources and data sources.

use anyhow::{Context, Result, ensure};
use bellwether_types::VmId;
use bellwether_types::network::{Cidr, FirewallRule};
use serde_json::{Value, json};

use crate::api::{Api, back_off, escape};
use crate::lifecycle::{Kind, Notes};
use crate::schema::Attribute;
use crate::schema::Mode::{Chosen, Free, Output, Required, Unread, Zero};
use crate::schema::Type::{Flag, List, Number, Object, Objects, Secret, Set, Text, Word};
use crate::value::{is_known, items, text};
use crate::vm::Vm;
use crate::wanted::Wanted;

/// Each is also a data source, which finds one by its name.
pub const KINDS: [(&str, &dyn Kind); 7] = [
    ("bellwether_vm", &Vm),
    ("bellwether_image", &Image),
    ("bellwether_network", &Network),
    ("bellwether_address_exceptions", &AddressExceptions),
    ("bellwether_pool", &Pool),
    ("bellwether_backup_policy", &Policy),
    ("bellwether_replication", &Replication),
];

/// The data sources that are a list of the API, under the name of their one attribute.
pub const LISTS: [(&str, &[Attribute]); 2] = [
    ("bellwether_nodes", &[Attribute("nodes", Objects(NODE), Output)]),
    ("bellwether_storages", &[Attribute("storages", Objects(STORAGE), Output)]),
];

const NODE: &[Attribute] = &[
    Attribute("name", Text, Output),
    Attribute("phase", Text, Output),
    Attribute("site", Text, Output),
    Attribute("rack", Text, Output),
    Attribute("vcpus", Number, Output),
    Attribute("memory_mib", Number, Output),
];
const STORAGE: &[Attribute] = &[
    Attribute("name", Text, Output),
    Attribute("path", Text, Output),
    Attribute("encrypt", Flag, Output),
    Attribute("free_bytes", Number, Output),
];
const EXCEPTION: &[Attribute] =
    &[Attribute("vm", Text, Required), Attribute("addresses", Text, Required)];
const QUOTA: &[Attribute] = &[
    Attribute("vms", Number, Zero),
    Attribute("vcpus", Number, Zero),
    Attribute("memory_mib", Number, Zero),
    Attribute("disk_bytes", Number, Zero),
];
const RETENTION: &[Attribute] = &[
    Attribute("last", Number, Zero),
    Attribute("hourly", Number, Zero),
    Attribute("daily", Number, Zero),
    Attribute("weekly", Number, Zero),
    Attribute("monthly", Number, Zero),
];
const REPLICATION: &[Attribute] = &[
    Attribute("rpo_ms", Number, Free),
    Attribute("journal_s", Number, Free),
    Attribute("journal_bytes", Number, Free),
    Attribute("freeze_interval_s", Number, Zero),
    Attribute("bytes_per_s", Number, Zero),
    Attribute("require_backups", Flag, Free),
];

fn path(collection: &str, object: &Value) -> String {
    format!("/{collection}/{}", escape(&object["name"]))
}

/// Finds an object whose name is its ID.
fn named(all: Vec<Value>, known: &Value) -> Option<Value> {
    let name = known["id"].as_str().or(known["name"].as_str())?;
    let mut found = all.into_iter().find(|it| it["name"] == name && it["state"] != "deleting")?;
    found["id"] = name.into();
    Some(found)
}

/// Replaces the name of each VM by its ID, where `wants_id` says so.
fn with_vm_ids(api: &Api, mut object: Value, wants_id: impl Fn(&Value) -> bool) -> Result<Value> {
    for vm in object["vms"].as_array_mut().into_iter().flatten().filter(|it| wants_id(it)) {
        if let Some(mut found) = Vm.find(api, &json!({ "name": vm }))? {
            *vm = found["id"].take();
        }
    }
    Ok(object)
}

fn is_id(vm: &Value) -> bool {
    text(vm).parse::<VmId>().is_ok()
}

struct Image;

impl Kind for Image {
    fn attributes(&self) -> &'static [Attribute] {
        &[
            Attribute("id", Text, Output),
            Attribute("name", Text, Required),
            Attribute("url", Secret, Unread),
            Attribute("checksum", Text, Unread),
            Attribute("format", Text, Unread),
            Attribute("storage", Text, Chosen),
            Attribute("bytes", Number, Output),
        ]
    }

    fn fixed(&self, _: &Value, _: &Value) -> &'static [&'static str] {
        &["/name", "/url", "/checksum", "/format", "/storage"]
    }

    fn find(&self, api: &Api, known: &Value) -> Result<Option<Value>> {
        Ok(named(api.list("/volumes?kind=image&", "volumes")?, known))
    }

    fn write(
        &self,
        api: &Api,
        actual: Option<Value>,
        wanted: &Wanted<'_>,
        _: &mut Notes,
    ) -> Result<()> {
        match actual {
            Some(mut image) => {
                while image["state"] != "ready" {
                    back_off();
                    image = self
                        .find(api, &wanted.planned)?
                        .context("its import has failed; see `bell task list --all`")?;
                }
                Ok(())
            }
            None => {
                ensure!(wanted.is_changed("url"), "a new image needs a `url`");
                let mut request = wanted.changes.clone();
                (request["kind"], request["keep_running"]) = ("image".into(), true.into());
                api.send("POST", "/import", &request).map(drop)
            }
        }
    }

    fn delete(&self, api: &Api, actual: &Value, _: &Value) -> Result<Value> {
        api.send("DELETE", &path("volumes/image", actual), &Value::Null)
    }
}

struct Network;

impl Kind for Network {
    fn attributes(&self) -> &'static [Attribute] {
        &[
            Attribute("id", Text, Output),
            Attribute("name", Text, Required),
            Attribute("kind", Word("nat isolated bridge"), Required),
            Attribute("bridge", Text, Chosen),
            Attribute("vlan", Number, Chosen),
            Attribute("subnet", Text, Chosen),
            Attribute("range", Text, Chosen),
            Attribute("mtu", Number, Chosen),
            Attribute("firewall", List, Zero),
            Attribute("filter_addresses", Flag, Chosen),
            Attribute("gateway_address", Text, Output),
        ]
    }

    fn fixed(&self, _: &Value, _: &Value) -> &'static [&'static str] {
        &["/name", "/kind", "/bridge", "/vlan", "/subnet", "/range", "/mtu"]
    }

    fn find(&self, api: &Api, known: &Value) -> Result<Option<Value>> {
        let rules = |it: &Value| {
            Vec::from_iter(
                items(&it["firewall"]).iter().map(|it| text(it).parse::<FirewallRule>().ok()),
            )
        };
        let mut found = named(api.list("/networks?", "networks")?, known);
        // The cluster has its own spelling of each rule.
        if let Some(found) = found.as_mut().filter(|it| rules(it) == rules(known)) {
            found["firewall"] = items(&known["firewall"]).into();
        }
        Ok(found)
    }

    fn write(
        &self,
        api: &Api,
        actual: Option<Value>,
        wanted: &Wanted<'_>,
        notes: &mut Notes,
    ) -> Result<()> {
        let (request, is_new) = (&wanted.changes, actual.is_none());
        let mut reply = match actual {
            Some(network) => network,
            None => api.send("POST", "/networks", request)?,
        };
        let is_filtered = request["filter_addresses"] == true;
        // This also fails after an older leader has created the network without its filter.
        if wanted.is_changed("filter_addresses")
            && (reply["filter_addresses"] == true) != is_filtered
        {
            let filter = json!({ "enabled": is_filtered, "keep_exceptions": true });
            reply = api.send("PUT", &filter_path(&reply), &filter)?;
        }
        if !is_new && wanted.is_changed("firewall") && reply["firewall"] != request["firewall"] {
            let rules = json!({ "network": reply["name"], "rules": request["firewall"] });
            reply = api.send("PUT", "/firewall", &rules)?;
        }
        notes.extend(items(&reply["problems"]).iter().map(|it| text(it).to_owned()));
        Ok(())
    }

    fn delete(&self, api: &Api, actual: &Value, _: &Value) -> Result<Value> {
        api.send("DELETE", &path("networks", actual), &Value::Null)
    }
}

fn filter_path(network: &Value) -> String {
    format!("{}/address-filter", path("networks", network))
}

/// The exceptions of the network `name`. They are a resource of their own, because they depend on VMs, which depend on
/// the network. It exists while the network has an exception.
struct AddressExceptions;

impl AddressExceptions {
    fn set(api: &Api, network: &Value, exceptions: &Value) -> Result<Value> {
        let filter =
            json!({ "enabled": network["filter_addresses"] == true, "exceptions": exceptions });
        api.send("PUT", &filter_path(network), &filter)
    }
}

impl Kind for AddressExceptions {
    fn attributes(&self) -> &'static [Attribute] {
        &[
            Attribute("id", Text, Output),
            Attribute("name", Text, Required),
            Attribute("exceptions", Objects(EXCEPTION), Required),
        ]
    }

    fn fixed(&self, _: &Value, _: &Value) -> &'static [&'static str] {
        &["/name"]
    }

    fn review(&self, _: &Api, _: &Value, config: &Value, _: &mut Notes) -> Result<()> {
        let exceptions = &config["exceptions"];
        ensure!(*exceptions != json!([]), "`exceptions` is empty; remove the resource instead");
        ensure!(
            !items(exceptions).iter().any(|it| is_id(&it["vm"])),
            "give each `vm` by its name, such as bellwether_vm.web.name"
        );
        Ok(())
    }

    fn find(&self, api: &Api, known: &Value) -> Result<Option<Value>> {
        let Some(mut network) = named(api.list("/networks?", "networks")?, known) else {
            return Ok(None);
        };
        let mut exceptions = items(&network["address_exceptions"]).to_vec();
        if exceptions.is_empty() {
            return Ok(None);
        }
        // The cluster writes a single address with its prefix length.
        let cidr = |it: &Value| text(&it["addresses"]).parse::<Cidr>().ok();
        for (found, given) in exceptions.iter_mut().zip(items(&known["exceptions"])) {
            if cidr(found) == cidr(given) {
                found["addresses"] = given["addresses"].clone();
            }
        }
        network["exceptions"] = exceptions.into();
        Ok(Some(network))
    }

    fn write(&self, api: &Api, _: Option<Value>, wanted: &Wanted<'_>, _: &mut Notes) -> Result<()> {
        if !wanted.is_changed("exceptions") {
            return Ok(());
        }
        let network = named(api.list("/networks?", "networks")?, &wanted.planned);
        let network = network.context("there is no such network")?;
        Self::set(api, &network, &wanted.changes["exceptions"]).map(drop)
    }

    fn delete(&self, api: &Api, actual: &Value, _: &Value) -> Result<Value> {
        Self::set(api, actual, &json!([]))
    }
}

struct Pool;

impl Kind for Pool {
    fn attributes(&self) -> &'static [Attribute] {
        &[
            Attribute("id", Text, Output),
            Attribute("name", Text, Required),
            Attribute("description", Text, Zero),
            Attribute("quota", Object(QUOTA), Zero),
            Attribute("images", Set, Zero),
            Attribute("networks", Set, Zero),
            Attribute("storages", Set, Zero),
        ]
    }

    fn fixed(&self, _: &Value, _: &Value) -> &'static [&'static str] {
        &["/name"]
    }

    fn find(&self, api: &Api, known: &Value) -> Result<Option<Value>> {
        Ok(named(api.list("/pools?", "pools")?, known))
    }

    fn write(
        &self,
        api: &Api,
        actual: Option<Value>,
        wanted: &Wanted<'_>,
        _: &mut Notes,
    ) -> Result<()> {
        api.send("PUT", &path("pools", &wanted.planned), &wanted.applied_to(actual)).map(drop)
    }

    fn delete(&self, api: &Api, actual: &Value, _: &Value) -> Result<Value> {
        api.send("DELETE", &path("pools", actual), &Value::Null)
    }
}

struct Policy;

impl Kind for Policy {
    fn attributes(&self) -> &'static [Attribute] {
        &[
            Attribute("id", Text, Output),
            Attribute("name", Text, Required),
            Attribute("repository", Text, Required),
            Attribute("schedule", Text, Required),
            Attribute("time_zone", Text, Zero),
            Attribute("vms", Set, Zero),
            Attribute("tags", Set, Zero),
            Attribute("pools", Set, Zero),
            Attribute("all_vms", Flag, Zero),
            Attribute("keep", Object(RETENTION), Zero),
            Attribute("bytes_per_s", Number, Zero),
            Attribute("together", Flag, Zero),
            Attribute("no_freeze", Flag, Zero),
            Attribute("verify_schedule", Text, Zero),
            Attribute("copy_to", Text, Zero),
            Attribute("copy_keep", Object(RETENTION), Zero),
            Attribute("test_schedule", Text, Zero),
            Attribute("test_wait_s", Number, Zero),
        ]
    }

    fn fixed(&self, _: &Value, _: &Value) -> &'static [&'static str] {
        &["/name"]
    }

    fn find(&self, api: &Api, known: &Value) -> Result<Option<Value>> {
        let (found, vms) =
            (named(api.list("/backup-policies?", "policies")?, known), items(&known["vms"]));
        found
            .map(|it| with_vm_ids(api, it, |name| vms.iter().any(is_id) && !vms.contains(name)))
            .transpose()
    }

    fn write(
        &self,
        api: &Api,
        actual: Option<Value>,
        wanted: &Wanted<'_>,
        _: &mut Notes,
    ) -> Result<()> {
        let mut policy = wanted.applied_to(actual);
        // Release 0.3 refuses these fields even if they are empty.
        if let Some(fields) = policy.as_object_mut() {
            fields.retain(|name, value| match name.as_str() {
                "all_vms" => *value == true,
                "pools" => !items(value).is_empty(),
                _ => true,
            });
        }
        api.send("PUT", &path("backup-policies", &wanted.planned), &policy).map(drop)
    }

    fn delete(&self, api: &Api, actual: &Value, _: &Value) -> Result<Value> {
        api.send("DELETE", &path("backup-policies", actual), &Value::Null)
    }
}

struct Replication;

impl Kind for Replication {
    fn attributes(&self) -> &'static [Attribute] {
        &[
            Attribute("id", Text, Output),
            Attribute("name", Text, Output),
            Attribute("vms", Set, Required),
            Attribute("site", Text, Required),
            Attribute("group", Text, Unread),
            Attribute("seed_repository", Text, Unread),
            Attribute("settings", Object(REPLICATION), Free),
            Attribute("paused", Flag, Zero),
            Attribute("witness", Text, Zero),
        ]
    }

    fn fixed(&self, _: &Value, _: &Value) -> &'static [&'static str] {
        &["/site", "/group", "/vms"]
    }

    fn review(&self, _: &Api, prior: &Value, config: &Value, _: &mut Notes) -> Result<()> {
        let group = &config["group"];
        ensure!(items(&config["vms"]).len() < 2 || !group.is_null(), "several VMs need a `group`");
        ensure!(
            prior.is_null() || group.is_null() || *group == prior["name"],
            "this replication is not the group {group}; destroy it first"
        );
        let are_ids = items(&config["vms"]).iter().all(|it| is_id(it) || !is_known(it));
        ensure!(
            are_ids && config["vms"] != json!([]),
            "give `vms` as IDs, such as bellwether_vm.web.id, which a rename keeps"
        );
        Ok(())
    }

    fn find(&self, api: &Api, known: &Value) -> Result<Option<Value>> {
        let (all, word) = (
            api.list("/replications?", "replications")?,
            ["id", "name", "group"].iter().find_map(|it| known[it].as_str()),
        );
        let found = match word {
            Some(word) => all.into_iter().find(|it| it["id"] == word || it["name"] == word),
            None => {
                let vm = Vm.find(api, &json!({ "id": known["vms"][0] }))?.unwrap_or_default();
                all.into_iter().find(|it| items(&it["vms"]).contains(&vm["name"]))
            }
        };
        found.map(|it| with_vm_ids(api, it, |_| true)).transpose()
    }

    fn write(
        &self,
        api: &Api,
        actual: Option<Value>,
        wanted: &Wanted<'_>,
        _: &mut Notes,
    ) -> Result<()> {
        let (planned, changes) = (&wanted.planned, &wanted.changes);
        let mut actual = actual.unwrap_or_default();
        let mut joining = items(&changes["vms"]).to_vec();
        joining.retain(|vm| !items(&actual["vms"]).contains(vm));
        if !joining.is_empty() {
            let enable = json!({
                "vms": joining, "site": planned["site"], "group": planned["group"],
                "seed_repository": planned["seed_repository"], "settings": changes["settings"],
            });
            actual = api.send("POST", "/replications", &enable)?;
        }
        let mut edit = json!({});
        for key in ["settings", "paused", "witness"] {
            if wanted.is_changed(key) && changes[key] != actual[key] {
                edit[key] = changes[key].clone();
            }
        }
        api.send("PATCH", &path("replications", &actual), &edit).map(drop)
    }

    fn delete(&self, api: &Api, actual: &Value, _: &Value) -> Result<Value> {
        api.send("DELETE", &path("replications", actual), &Value::Null)
    }
}
