//! Serves the plugin protocol.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tonic::{Request, Response, Status};

use crate::api::{Api, Refusal, SETTINGS};
use crate::kinds::{KINDS, LISTS};
use crate::lifecycle::{self, Kind, Notes};
use crate::plugin::{self, Applied, Change, Checked, Diagnostic, Nothing, Planned, State, Subject};
use crate::schema::{conform, describe, validate};
use crate::value::{decode, encode, text};

const ERROR: i32 = 1;
const WARNING: i32 = 2;

type Reply<T> = Result<Response<T>, Status>;

#[derive(Clone, Default)]
pub struct Provider(Arc<OnceLock<Api>>);

fn kind(name: &str) -> Result<&'static dyn Kind> {
    KINDS
        .iter()
        .find(|it| it.0 == name)
        .map(|it| it.1)
        .with_context(|| format!("there is no {name}"))
}

/// The private data of a plan that has said what a destruction deletes.
const ANNOUNCED: &[u8] = b"announced";

impl Provider {
    fn api(&self) -> Result<&Api> {
        self.0.get().context("the provider is not configured")
    }

    fn change(&self, it: Change) -> Result<lifecycle::Change<'_>> {
        let (prior, next, config) = (decode(it.prior)?, decode(it.next)?, decode(it.config)?);
        let (kind, is_announced) = (kind(&it.kind)?, it.private == ANNOUNCED);
        Ok(lifecycle::Change { kind, api: self.api()?, prior, next, config, is_announced })
    }

    /// Runs blocking work that fills in a result, and turns its notes and its error into diagnostics.
    async fn run<R: Send + 'static, T: Default + Send + 'static>(
        &self,
        request: Request<R>,
        work: fn(&Self, R, &mut T, &mut Notes) -> Result<()>,
    ) -> Result<Done<T>, Status> {
        let this = self.clone();
        let done = tokio::task::spawn_blocking(move || {
            let (mut result, mut notes) = Default::default();
            let error =
                work(&this, request.into_inner(), &mut result, &mut notes).err().map(|error| {
                    let detail = error
                        .downcast_ref::<Refusal>()
                        .map(|it| it.remedy.clone())
                        .unwrap_or_default();
                    Diagnostic { severity: ERROR, summary: format!("{error:#}"), detail }
                });
            let warnings = notes.into_iter().map(|summary| Diagnostic {
                severity: WARNING,
                summary,
                detail: String::new(),
            });
            Done { value: result, diagnostics: warnings.chain(error).collect() }
        });
        done.await.map_err(|error| Status::internal(error.to_string()))
    }

    fn look_up(&self, source: Subject) -> Result<Value> {
        let (api, config) = (self.api()?, decode(source.value)?);
        if let Some((_, attributes)) = LISTS.iter().find(|it| it.0 == source.kind) {
            let key = attributes[0].0;
            return Ok(conform(
                attributes,
                &json!({ key: api.patiently(|| api.list(&format!("/{key}?"), key))? }),
            ));
        }
        let kind = kind(&source.kind)?;
        let found = api.patiently(|| kind.find(api, &config))?;
        let found = found
            .with_context(|| format!("there is no {} `{}`", source.kind, text(&config["name"])))?;
        Ok(conform(kind.attributes(), &found))
    }
}

/// The result of a call, with its warnings and its error.
struct Done<T> {
    value: T,
    diagnostics: Vec<Diagnostic>,
}

fn state(done: Done<Value>) -> Response<State> {
    Response::new(State { value: encode(&done.value), diagnostics: done.diagnostics })
}

fn checked(done: Done<()>) -> Response<Checked> {
    Response::new(Checked { diagnostics: done.diagnostics })
}

#[tonic::async_trait]
impl plugin::provider_server::Provider for Provider {
    async fn get_provider_schema(&self, _: Request<Nothing>) -> Reply<plugin::Schemas> {
        let schema = |all, inputs| plugin::Schema {
            block: Some(plugin::Block { attributes: describe(all, inputs) }),
        };
        let kinds = KINDS.map(|(name, it)| (name, it.attributes()));
        Ok(Response::new(plugin::Schemas {
            provider: Some(schema(SETTINGS, None)),
            resources: kinds.map(|(name, all)| (name.into(), schema(all, None))).into(),
            data_sources: kinds
                .into_iter()
                .chain(LISTS)
                .map(|(name, all)| (name.into(), schema(all, Some(&["name"]))))
                .collect(),
            capabilities: Some(plugin::Capabilities { plans_destruction: true }),
        }))
    }

    async fn validate_provider_config(&self, _: Request<Nothing>) -> Reply<Nothing> {
        Ok(Response::new(Nothing {}))
    }

    async fn validate_data_resource_config(&self, _: Request<Nothing>) -> Reply<Nothing> {
        Ok(Response::new(Nothing {}))
    }

    async fn validate_resource_config(&self, request: Request<Subject>) -> Reply<Checked> {
        self.run(request, |_, it, (), _| validate(kind(&it.kind)?.attributes(), &decode(it.value)?))
            .await
            .map(checked)
    }

    async fn configure_provider(&self, request: Request<Subject>) -> Reply<Checked> {
        let done = self.run(request, |this, it, (), _| {
            let api = Api::new(&decode(it.value)?)?;
            let api = this.0.get_or_init(|| api);
            api.patiently(|| api.get("/session")).map(drop)
        });
        done.await.map(checked)
    }

    async fn upgrade_resource_state(&self, request: Request<plugin::Stored>) -> Reply<State> {
        let done = self.run(request, |_, it, value, _| {
            *value = conform(
                kind(&it.kind)?.attributes(),
                &serde_json::from_slice(&it.state.unwrap_or_default().json)?,
            );
            Ok(())
        });
        done.await.map(state)
    }

    async fn read_resource(&self, request: Request<Subject>) -> Reply<State> {
        let done = self.run(request, |this, it, value, _| {
            *value = decode(it.value)?;
            lifecycle::read(kind(&it.kind)?, this.api()?, value).map(|new| *value = new)
        });
        done.await.map(state)
    }

    async fn read_data_source(&self, request: Request<Subject>) -> Reply<State> {
        self.run(request, |this, it, value, _| this.look_up(it).map(|found| *value = found))
            .await
            .map(state)
    }

    async fn plan_resource_change(&self, request: Request<Change>) -> Reply<Planned> {
        // A replacement is planned in two calls, and only the result of the second is kept.
        let was_announced = request.get_ref().private == ANNOUNCED;
        let done = self.run(request, |this, it, result, notes| {
            this.change(it)?.plan(notes).map(|it| *result = it)
        });
        let Done { value: (value, replace), diagnostics } = done.await?;
        let is_announced = was_announced || value.is_null() || !replace.is_empty();
        let path =
            |name: &str| plugin::Path { steps: vec![plugin::Step { attribute: name.into() }] };
        Ok(Response::new(Planned {
            value: encode(&value),
            private: if is_announced { ANNOUNCED.into() } else { Vec::new() },
            replace: replace.into_iter().map(path).collect(),
            diagnostics,
        }))
    }

    async fn apply_resource_change(&self, request: Request<Change>) -> Reply<Applied> {
        let Done { value, diagnostics } = self
            .run(request, |this, it, value, notes| this.change(it)?.apply(value, notes))
            .await?;
        Ok(Response::new(Applied { value: encode(&value), diagnostics }))
    }

    /// Only notes the ID, because Terraform reads the resource next.
    async fn import_resource_state(
        &self,
        request: Request<plugin::Import>,
    ) -> Reply<plugin::Imported> {
        let done = self.run(request, |_, it, all, _| {
            let value = encode(&conform(kind(&it.kind)?.attributes(), &json!({ "id": it.id })));
            *all = vec![Subject { kind: it.kind, value }];
            Ok(())
        });
        let Done { value: resources, diagnostics } = done.await?;
        Ok(Response::new(plugin::Imported { resources, diagnostics }))
    }

    async fn stop_provider(&self, _: Request<Nothing>) -> Reply<Nothing> {
        self.0.get().inspect(|api| api.is_stopping.store(true, Ordering::Relaxed));
        Ok(Response::new(Nothing {}))
    }
}
