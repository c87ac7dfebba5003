//! Plans and applies the change of one resource, of any kind.

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::api::{Api, Refusal, code_of};
use crate::schema::{Attribute, Mode, to_state};
use crate::value::{UNKNOWN, items, text};
use crate::wanted::Wanted;

/// Warnings for the user.
pub type Notes = Vec<String>;

pub trait Kind: Sync {
    fn attributes(&self) -> &'static [Attribute];

    /// JSON pointers to the values that the cluster cannot change in place. A set among them may grow.
    fn fixed(&self, prior: &Value, next: &Value) -> &'static [&'static str];

    /// The outputs that an update can change.
    fn unsettled(&self, _prior: &Value, _next: &Value) -> Vec<&'static str> {
        Vec::new()
    }

    /// Finds the object that a state or a configuration stands for.
    fn find(&self, api: &Api, known: &Value) -> Result<Option<Value>>;

    /// Checks a change while it is planned. `config` is null for a destruction.
    fn review(&self, _api: &Api, _prior: &Value, _config: &Value, _: &mut Notes) -> Result<()> {
        Ok(())
    }

    /// Creates the object, or makes the planned changes and no others.
    fn write(
        &self,
        api: &Api,
        actual: Option<Value>,
        wanted: &Wanted<'_>,
        notes: &mut Notes,
    ) -> Result<()>;

    fn delete(&self, api: &Api, actual: &Value, state: &Value) -> Result<Value>;
}

/// The new state, which is null if the object is gone.
pub fn read(kind: &dyn Kind, api: &Api, prior: &Value) -> Result<Value> {
    Ok(api
        .patiently(|| kind.find(api, prior))?
        .map(|it| to_state(kind.attributes(), prior, &it))
        .into())
}

pub struct Change<'a> {
    pub kind: &'a dyn Kind,
    pub api: &'a Api,
    pub prior: Value,
    pub next: Value,
    pub config: Value,
    /// Whether the plan has said what a destruction deletes. Terraform does not ask for that with `-replace` or `taint`.
    pub is_announced: bool,
}

impl Change<'_> {
    /// Returns the planned state, and the attributes that force a replacement.
    pub fn plan(self, notes: &mut Notes) -> Result<(Value, Vec<&'static str>)> {
        let Self { kind, api, prior, mut next, config, .. } = self;
        let mut replace = Vec::new();
        if next == prior {
            return Ok((next, replace));
        }
        let fixed: &[&'static str] = if prior.is_null() { &[] } else { kind.fixed(&prior, &next) };
        for pointer in fixed {
            let [old, new] = [&prior, &next].map(|it| it.pointer(pointer).unwrap_or(&Value::Null));
            let has_grown = old.is_array() && items(old).iter().all(|it| items(new).contains(it));
            if old == new || new.is_null() || has_grown {
                continue;
            }
            // An import leaves such values out of the state, and must not lead to a replacement.
            if old.is_null() {
                notes.push(format!(
                    "`{}` of {} takes effect only when it is created",
                    &pointer[1..],
                    text(&prior["name"])
                ));
            } else {
                replace.extend(pointer.split('/').nth(1));
            }
        }
        let reviewed = if replace.is_empty() { &config } else { &Value::Null };
        api.patiently(|| kind.review(api, &prior, reviewed, notes))?;
        if config.is_null() {
            return Ok((next, replace));
        }
        for &Attribute(name, _, mode) in kind.attributes() {
            let is_open = if prior.is_null() {
                matches!(mode, Mode::Chosen | Mode::Output)
            } else {
                kind.unsettled(&prior, &next).contains(&name)
            };
            if is_open && config[name].is_null() {
                next[name] = UNKNOWN.into();
            }
        }
        Ok((next, replace))
    }

    /// Sets `state` to what Terraform is to record, which matters even after an error.
    pub fn apply(self, state: &mut Value, notes: &mut Notes) -> Result<()> {
        let Self { kind, api, mut prior, mut next, config, is_announced } = self;
        state.clone_from(&prior);
        if next.is_null() {
            if !is_announced && prior["delete_disks"].take() == true {
                notes.push(format!(
                    "{} keeps its disks, because the plan did not name them",
                    text(&prior["name"])
                ));
            }
            return destroy(kind, api, &prior).map(|()| *state = next);
        }
        let wanted = Wanted::new(kind.attributes(), &prior, &next, &config);
        let known = if prior.is_null() { &wanted.planned } else { &prior };
        if prior.is_null()
            && let Some(found) = api.patiently(|| kind.find(api, known))?
        {
            let (name, id) = (text(&found["name"]), text(&found["id"]));
            bail!(
                "{name} already exists; if it is yours, perhaps from an apply that was killed, import it with the ID {id}"
            );
        }
        if !prior.is_null() {
            let now = read(kind, api, &prior)?;
            if !now.is_null() {
                wanted.check_is_current(&now)?;
            }
        }
        let mut is_repeat = false;
        let written = api.patiently(|| {
            let actual = kind.find(api, known)?;
            ensure!(
                actual.is_some() || prior.is_null(),
                "it was deleted since the plan; plan again"
            );
            let may_race = std::mem::replace(&mut is_repeat, true) && actual.is_none();
            match kind.write(api, actual, &wanted, notes) {
                // A new leader has resumed the first attempt meanwhile.
                Err(error) if may_race && code_of(&error) == "already_exists" => {
                    kind.write(api, kind.find(api, known)?, &wanted, notes)
                }
                result => result,
            }
        });
        if written.as_ref().is_err_and(|it| !prior.is_null() || code_of(it) == "already_exists") {
            return written;
        }
        // A partly created object is recorded too, and Terraform marks it as tainted.
        let found = api
            .patiently(|| kind.find(api, known))
            .and_then(|it| it.context("it has disappeared; apply again"));
        written.and(found.map(|found| {
            for (name, value) in
                next.as_object_mut().into_iter().flatten().filter(|it| *it.1 == UNKNOWN)
            {
                value.clone_from(&found[name]);
            }
            *state = next;
        }))
    }
}

/// Returns once the object is gone, because what it uses may be destroyed next.
fn destroy(kind: &dyn Kind, api: &Api, state: &Value) -> Result<()> {
    api.patiently(|| {
        kind.find(api, state)?.map(|actual| kind.delete(api, &actual, state)).transpose()
    })?;
    api.patiently(|| {
        let (message, remedy) = ("it is still being deleted".into(), "apply again later".into());
        ensure!(
            kind.find(api, state)?.is_none(),
            Refusal { code: "aborted".into(), message, remedy }
        );
        Ok(())
    })
}
