//! Random plans of the provider. The test takes the part of Terraform.

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::torture::Rng;
use serde_json::{Value, json};
use terraform_provider_bellwether::api::Api;
use terraform_provider_bellwether::kinds::KINDS;
use terraform_provider_bellwether::lifecycle::{self, Change, Kind};
use terraform_provider_bellwether::schema::{Attribute, Mode, Type, conform, to_request};
use terraform_provider_bellwether::value::items;

use super::{is_heads, one_of, pick};

const NAME: &str = "managed";

/// A kind of resource, and how others than the provider read and change it.
struct Subject {
    kind: &'static str,
    /// The attributes that `generate` varies.
    varied: &'static [&'static str],
    generate: fn(&mut Rng) -> Value,
    read: fn(&Api) -> Result<Value>,
    /// Gets what `read` has returned, and sets one attribute.
    write: fn(&Api, Value, &str, Value) -> Result<Value>,
}

const SUBJECTS: [Subject; 4] = [
    Subject {
        kind: "bellwether_vm",
        varied: &["memory_mib", "vcpus", "description", "priority", "tags", "disks", "nics"],
        generate: random_vm,
        read: |api| {
            Ok(api.send("POST", "/definitions/plan", &json!({ "vm": NAME }))?["current"].take())
        },
        write: |api, _, name, value| {
            let clear =
                if value == json!([]) || value == json!({}) { json!([name]) } else { json!([]) };
            let request = json!({ "vm": NAME, "definition": { name: value }, "clear": clear });
            api.send("POST", "/definitions/apply", &request)
        },
    },
    Subject {
        kind: "bellwether_pool",
        varied: &["description", "quota", "networks"],
        generate: random_pool,
        read: |api| listed(api, "/pools?", "pools"),
        write: |api, mut pool, name, value| {
            pool[name] = value;
            api.send("PUT", &format!("/pools/{NAME}"), &pool)
        },
    },
    Subject {
        kind: "bellwether_backup_policy",
        varied: &["schedule", "tags", "keep", "no_freeze"],
        generate: random_policy,
        read: |api| listed(api, "/backup-policies?", "policies"),
        write: |api, mut policy, name, value| {
            policy[name] = value;
            api.send("PUT", &format!("/backup-policies/{NAME}"), &policy)
        },
    },
    Subject {
        kind: "bellwether_network",
        varied: &["firewall"],
        generate: random_network,
        read: |api| listed(api, "/networks?", "networks"),
        write: |api, _, _, rules| {
            api.send("PUT", "/firewall", &json!({ "network": NAME, "rules": rules }))
        },
    },
];

fn listed(api: &Api, path: &str, key: &str) -> Result<Value> {
    api.list(path, key)?.into_iter().find(|it| it["name"] == NAME).context("it is gone")
}

fn random_vm(rng: &mut Rng) -> Value {
    let mut disks = vec![json!({ "size_mib": 1 })];
    for name in ["data", "logs", "swap"] {
        if is_heads(rng) {
            disks.push(
                json!({ "name": name, "size_mib": 1, "iops": one_of(rng, json!([null, 100])) }),
            );
        }
    }
    let mut nics = Vec::new();
    for network in ["lan", "dmz"] {
        if is_heads(rng) {
            nics.push(json!({ "network": network, "mbit_s": one_of(rng, json!([null, 10])) }));
        }
    }
    json!({
        "name": NAME, "disks": disks, "nics": nics,
        "memory_mib": one_of(rng, json!([64, 96])),
        "vcpus": one_of(rng, json!([null, 1, 2])),
        "description": one_of(rng, json!([null, "a", "b"])),
        "priority": one_of(rng, json!([null, 1, 2])),
        "tags": one_of(rng, json!([null, { "a": "1" }, { "a": "2", "b": "" }])),
    })
}

fn random_pool(rng: &mut Rng) -> Value {
    json!({
        "name": NAME,
        "description": one_of(rng, json!([null, "a", "b"])),
        "quota": one_of(rng, json!([null, { "vms": 1 }, { "vms": 2, "vcpus": 4 }])),
        "networks": one_of(rng, json!([null, ["lan"], ["dmz", "lan"]])),
    })
}

fn random_policy(rng: &mut Rng) -> Value {
    json!({
        "name": NAME, "repository": "main",
        "schedule": one_of(rng, json!(["0 3 1 7 *", "0 4 1 7 *"])),
        "tags": one_of(rng, json!([["x"], ["y"], ["x", "y"]])),
        "keep": one_of(rng, json!([null, { "last": 1 }, { "daily": 7 }])),
        "no_freeze": one_of(rng, json!([null, true])),
    })
}

fn random_network(rng: &mut Rng) -> Value {
    let firewall = one_of(rng, json!([null, ["in,drop"], ["in,accept,tcp,port=22", "in,drop"]]));
    json!({ "name": NAME, "kind": "bridge", "bridge": "br2", "firewall": firewall })
}

pub fn run(settings: &Value, seed: u64, rounds: u64) -> Result<()> {
    let api = Api::new(settings)?;
    for subject in &SUBJECTS {
        let mut rng = Rng::new(seed);
        let kind = KINDS.iter().find(|it| it.0 == subject.kind).context("no such kind")?.1;
        let config = conform(kind.attributes(), &(subject.generate)(&mut rng));
        let mut resource =
            Resource { api: &api, subject, kind, config, ignored: Vec::new(), state: Value::Null };
        let creation = resource.plan()?;
        resource.apply(creation)?;
        for round in 0..rounds {
            let done = resource.random_round(&mut rng);
            let Resource { config, ignored, state, .. } = &resource;
            done.with_context(|| {
                format!(
                    "round {round} of {}, which ignores {ignored:?}\n{config}\n{state}",
                    subject.kind
                )
            })?;
        }
    }
    Ok(())
}

struct Resource<'a> {
    api: &'a Api,
    subject: &'a Subject,
    kind: &'static dyn Kind,
    config: Value,
    /// Its `ignore_changes`.
    ignored: Vec<&'static str>,
    state: Value,
}

impl Resource<'_> {
    fn random_round(&mut self, rng: &mut Rng) -> Result<()> {
        let edited = self.random_config(rng);
        self.ignored.clear();
        for &name in self.subject.varied {
            if is_heads(rng) {
                self.config[name] = edited[name].clone();
            }
            if rng.below(3) == 0 {
                self.ignored.push(name);
            }
            if rng.below(3) == 0 {
                self.drift(name, rng)?;
            }
        }
        if is_heads(rng) {
            self.apply_after_late_drift(rng)?;
        }
        let next = self.plan()?;
        let (prior, before) = (self.state.clone(), self.observe()?);
        self.apply(next.clone())?;
        self.check_effect(&prior, &next, &before)?;
        let second = self.plan()?;
        ensure!(second == self.state, "the second plan is {second}");
        Ok(())
    }

    /// A saved plan may be refused, but only as a whole, and only for an attribute that it changes.
    fn apply_after_late_drift(&mut self, rng: &mut Rng) -> Result<()> {
        let next = self.plan()?;
        let name = *pick(rng, self.subject.varied);
        self.drift(name, rng)?;
        let (prior, before) = (self.state.clone(), self.observe()?);
        let Err(error) = self.apply(next.clone()) else {
            return self.check_effect(&prior, &next, &before);
        };
        let is_outdated = error.to_string().contains("since the plan") && prior[name] != next[name];
        ensure!(is_outdated, "after a drift of `{name}`: {error:#}");
        self.check_effect(&prior, &prior, &before)
    }

    fn random_config(&self, rng: &mut Rng) -> Value {
        conform(self.kind.attributes(), &(self.subject.generate)(rng))
    }

    fn drift(&self, name: &str, rng: &mut Rng) -> Result<()> {
        let value = to_request(self.kind.attributes(), &self.random_config(rng))[name].take();
        let write = || (self.subject.write)(self.api, self.observe()?, name, value.clone());
        self.api.patiently(write).map(drop).with_context(|| format!("set `{name}` to {value}"))
    }

    fn observe(&self) -> Result<Value> {
        self.api.patiently(|| (self.subject.read)(self.api))
    }

    fn change(&self, next: Value, config: Value) -> Change<'_> {
        let prior = self.state.clone();
        Change { kind: self.kind, api: self.api, prior, next, config, is_announced: false }
    }

    /// Refreshes the state, and returns the planned one.
    fn plan(&mut self) -> Result<Value> {
        if !self.state.is_null() {
            self.state = lifecycle::read(self.kind, self.api, &self.state)?;
        }
        let mut config = self.config.clone();
        for &name in &self.ignored {
            config[name] = self.state[name].clone();
        }
        let mut proposed = config.clone();
        for &Attribute(name, _, mode) in self.kind.attributes() {
            if matches!(mode, Mode::Chosen | Mode::Output) && config[name].is_null() {
                proposed[name] = self.state[name].clone();
            }
        }
        let (next, replaced) = self.change(proposed, config).plan(&mut Vec::new())?;
        ensure!(replaced.is_empty(), "{replaced:?} force a replacement");
        Ok(next)
    }

    /// Like Terraform, this passes on the configuration with the attributes that are ignored.
    fn apply(&mut self, next: Value) -> Result<()> {
        if next == self.state {
            return Ok(());
        }
        let mut state = Value::Null;
        let applied = self.change(next, self.config.clone()).apply(&mut state, &mut Vec::new());
        self.state = state;
        applied
    }

    fn check_effect(&self, prior: &Value, next: &Value, before: &Value) -> Result<()> {
        let attributes = self.kind.attributes();
        let (prior, next, after) =
            (to_request(attributes, prior), to_request(attributes, next), self.observe()?);
        for &Attribute(name, kind, mode) in attributes {
            let (planned, was, is) = (&next[name], &before[name], &after[name]);
            if mode == Mode::Output {
                continue;
            }
            if prior[name] == *planned {
                ensure!(was == is, "`{name}` went from {was} to {is}, which was not planned");
            } else {
                ensure!(
                    is_as_planned(kind, planned, is),
                    "`{name}` is {is}, but {planned} was planned"
                );
            }
        }
        Ok(())
    }
}

fn is_as_planned(kind: Type, planned: &Value, is: &Value) -> bool {
    let has_members = |planned: &Value, is: &Value| {
        planned.as_object().into_iter().flatten().all(|(key, value)| is[key] == *value)
    };
    match kind {
        Type::Objects(_) => {
            let is_there = |device: &Value| items(is).iter().any(|it| has_members(device, it));
            items(planned).len() == items(is).len() && items(planned).iter().all(is_there)
        }
        Type::Object(_) if planned.is_null() => {
            is.as_object().into_iter().flatten().all(|(_, it)| *it == 0)
        }
        _ => planned == is,
    }
}
