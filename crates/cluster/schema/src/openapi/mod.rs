//! The OpenAPI 3.1 description of the REST API.

mod parameters;
mod responses;
mod schemas;

use std::collections::BTreeMap;

use std::sync::LazyLock;

use prost::Message;
use prost_reflect::FileDescriptor;
use prost_reflect::prost_types::FileDescriptorSet;
use serde_json::{Value, json};

use crate::{API_PREFIX, Operation, operations};
use schemas::{Schemas, Use, required_in_body};

const INTRODUCTION: &str = "Every controller serves this API. Replies have all their fields. Later releases may add \
    fields, and may add values to the sets (`enum`) of replies. A request needs the fields that are `required`, and \
    they must not be null or empty. An unknown field is refused. Bytes are in hexadecimal. `x-permission` is the \
    permission that an operation needs, and `x-pooled` says whether a grant on a pool is enough.";

/// Builds the description.
pub fn openapi() -> Value {
    let mut schemas = Schemas::default();
    let mut paths = json!({});
    let mut tags = BTreeMap::new();
    for op in operations() {
        let service = op.method.parent_service();
        let about = comment(&service.parent_file(), service.path());
        tags.insert(
            service.name().to_owned(),
            json!({"name": service.name(), "description": about}),
        );
        let path = &mut paths[format!("{API_PREFIX}{}", undotted(&op.path))];
        path[op.http_method.to_lowercase()] = describe(op, &mut schemas);
        if op.name() == "Upload" {
            path["post"] = raw_upload(op, &mut schemas);
        }
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Bellwether",
            "version": "1",
            "description": INTRODUCTION,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "tags": tags.into_values().collect::<Vec<_>>(),
        "security": [{"token": []}, {"session": []}],
        "paths": paths,
        "components": {
            "schemas": schemas.finish(),
            "parameters": parameters::shared(),
            "responses": responses::errors(),
            "securitySchemes": {
                "token": {
                    "type": "http", "scheme": "bearer",
                    "description": "An API token, or the secret of a session.",
                },
                "session": {
                    "type": "apiKey", "in": "cookie", "name": "__Host-bellwether",
                    "description": "A browser's session. Changes also need `X-Bellwether-Csrf: 1`.",
                },
            },
        },
    })
}

fn describe(op: &Operation, schemas: &mut Schemas) -> Value {
    let about = comment(&op.method.parent_file(), op.method.path());
    let mut described = json!({
        "operationId": op.name(),
        "tags": [op.method.parent_service().name()],
        "summary": about.split_inclusive(". ").next().unwrap_or_default().trim(),
        "description": about,
        "x-permission": op.permission,
        "x-pooled": op.pooled,
        "parameters": parameters::of(op, schemas),
        "responses": responses::of(op, schemas),
    });
    if op.permission == "public" {
        described["security"] = json!([]);
    }
    if op.has_request_body() {
        described["requestBody"] = request_body(op, schemas);
    }
    if op.method.is_client_streaming() {
        described["x-websocket"] = json!({
            "send": schemas.message(&op.method.input(), Use::Request),
            "receive": schemas.message(&op.method.output(), Use::Reply),
        });
    } else if op.method.is_server_streaming() {
        described["x-event"] = schemas.message(&op.method.output(), Use::Reply);
    }
    described
}

/// The request body of an operation. Several operations can share the message's schema, so the fields that only this
/// operation requires are listed next to the `$ref`.
fn request_body(op: &Operation, schemas: &mut Schemas) -> Value {
    let request = op.method.input();
    let mut schema = schemas.message(&request, Use::Request);
    for path in op.requires.split_whitespace() {
        let mut names = path.split('.');
        let name = names.next_back().unwrap_or_default();
        let parent = names.fold(&mut schema, |outer, name| &mut outer["properties"][name]);
        let mut required = parent["required"].as_array().cloned().unwrap_or_default();
        required.push(name.into());
        parent["required"] = required.into();
    }
    let mut body = json!({"content": {"application/json": {"schema": schema}}});
    if !op.requires.is_empty() || !required_in_body(&request).is_empty() {
        body["required"] = true.into();
    }
    body
}

fn raw_upload(op: &Operation, schemas: &mut Schemas) -> Value {
    let mut responses = responses::failures();
    responses["200"] = responses::json(schemas.message(&op.method.output(), Use::Reply));
    responses["202"] = responses::accepted(&responses["200"]);
    json!({
        "operationId": "UploadRaw",
        "tags": [op.method.parent_service().name()],
        "summary": "Uploads a new disk, image or VM as the body of the request.",
        "description": "A node converts the file unless `format` is `raw`. Without `bytes`, its size is `offset` plus `Content-Length`. A raw disk is padded to a multiple of 512 if `format` is `raw`, or if neither `format` nor `bytes` is given.",
        "x-permission": op.permission,
        "x-pooled": op.pooled,
        "parameters": parameters::of_raw_upload(op, schemas),
        "requestBody": {"required": true, "content": {"application/octet-stream": {"schema": responses::binary()}}},
        "responses": responses,
    })
}

/// Replaces dots, because tools read a dot in the name of a path parameter as a field access.
fn undotted(text: &str) -> String {
    text.replace('.', "_")
}

/// The comment before a definition, as one line.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    static COMMENTED: LazyLock<FileDescriptorSet> = LazyLock::new(|| {
        FileDescriptorSet::decode(bellwether_proto::DESCRIPTORS)
            .expect("protox wrote the descriptors")
    });
    let commented = COMMENTED.file.iter().find(|it| it.name() == file.name());
    let info = commented.and_then(|file| file.source_code_info.as_ref());
    let location =
        info.and_then(|info| info.location.iter().find(|location| location.path == path));
    let text = location.map(|location| location.leading_comments()).unwrap_or_default();
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Adds a description, unless it is empty.
fn described(mut value: Value, about: String) -> Value {
    if !about.is_empty() {
        value["description"] = about.into();
    }
    value
}
