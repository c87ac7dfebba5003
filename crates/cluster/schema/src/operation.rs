//! The RPCs of the public API, with what their `api` option says.

use std::collections::HashMap;
use std::sync::LazyLock;

use bellwether_proto::v1;
use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor, ReflectMessage,
};

use crate::constraints::is_required;
use crate::{FieldJson, JsonError, from_json, pool, set_from_text};

/// The maximum page size of a list that the gateway splits into pages. It is also the default page size.
pub const PAGE_SIZE_MAX: usize = 10_000;

/// One RPC of the public API. `api.proto` explains the fields.
#[derive(Clone, Debug)]
pub struct Operation {
    pub method: MethodDescriptor,
    /// The RPC's gRPC path, such as `/bellwether.v1.Admin/StartVm`.
    pub grpc_path: String,
    pub http_method: String,
    /// The REST path below `/api/v1`, such as `/vms/{vm}/start`.
    pub path: String,
    pub permission: String,
    pub pooled: bool,
    /// Whether the operation changes nothing.
    pub read_only: bool,
    pub audited: bool,
    pub secret_reply: bool,
    pub body: String,
    pub stream: String,
    pub resource: String,
    pub requires: String,
    pub ignores: String,
}

/// All operations, in the order of the `.proto` files.
pub fn operations() -> &'static [Operation] {
    static ALL: LazyLock<Vec<Operation>> = LazyLock::new(|| {
        let methods = pool().services().flat_map(|service| service.methods().collect::<Vec<_>>());
        methods.filter_map(Operation::of).collect()
    });
    &ALL
}

/// The operation with this gRPC path; none for an RPC that is not public.
pub fn operation(grpc_path: &str) -> Option<&'static Operation> {
    static BY_PATH: LazyLock<HashMap<&str, &Operation>> =
        LazyLock::new(|| operations().iter().map(|op| (op.grpc_path.as_str(), op)).collect());
    BY_PATH.get(grpc_path).copied()
}

impl Operation {
    fn of(method: MethodDescriptor) -> Option<Self> {
        let extension = pool().get_extension_by_name("bellwether.v1.api")?;
        let options = method.options();
        if !options.has_extension(&extension) {
            return None;
        }
        let api: v1::Operation =
            options.get_extension(&extension).as_message()?.transcode_to().ok()?;
        let (http_method, path) = api.route.split_once(' ')?;
        Some(Self {
            grpc_path: format!("/{}/{}", method.parent_service().full_name(), method.name()),
            // An upload changes state although it uses GET. It uses GET only because every WebSocket starts with a GET
            // request.
            read_only: api.read_only || (http_method == "GET" && method.name() != "Upload"),
            http_method: http_method.into(),
            path: path.into(),
            permission: api.permission,
            pooled: api.pooled,
            audited: api.audited,
            secret_reply: api.secret_reply,
            body: api.body,
            stream: api.stream,
            resource: api.resource,
            requires: api.requires,
            ignores: api.ignores,
            method,
        })
    }

    /// The name of the RPC, such as `StartVm`.
    pub fn name(&self) -> &str {
        self.method.name()
    }

    /// Whether the operation streams the parts of a file.
    pub fn is_download(&self) -> bool {
        self.method.output().name() == "DataFrame"
    }

    /// The request fields that the path names.
    pub fn path_fields(&self) -> impl Iterator<Item = &str> {
        self.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'))
    }

    /// The request's values for the fields that the URL path names, in the order in which the path names them.
    pub fn path_values(&self, request: &DynamicMessage) -> Vec<String> {
        self.path_fields().map(|path| text_at(request, path)).collect()
    }

    /// Finds the GET operation that reads the resource which `request` changes, and builds a request for that GET.
    pub fn resource_request(
        &self,
        request: &DynamicMessage,
    ) -> Option<(&'static Operation, DynamicMessage)> {
        let get =
            operations().iter().find(|op| op.http_method == "GET" && op.path == self.resource)?;
        let mut message = DynamicMessage::new(get.method.input());
        for path in get.path_fields() {
            set_from_text(&mut message, path, &text_at(request, path)).ok()?;
        }
        Some((get, message))
    }

    /// Whether this is a GET that reads a resource which another operation changes. That operation compares its
    /// `If-Match` header with the ETag of this GET.
    pub fn is_resource(&self) -> bool {
        self.http_method == "GET" && operations().iter().any(|op| op.resource == self.path)
    }

    /// Whether the fields outside the path come from a JSON body, and not from the query.
    pub fn has_request_body(&self) -> bool {
        !matches!(self.http_method.as_str(), "GET" | "DELETE")
    }

    /// Whether every request needs the field at this dotted path.
    pub(crate) fn needs(&self, path: &str) -> bool {
        let is_marked = field_at(&self.method.input(), path).is_some_and(|it| is_required(&it));
        self.requires.split_whitespace().any(|it| it == path)
            || (is_marked && path.rsplit_once('.').is_none_or(|(parent, _)| self.needs(parent)))
    }

    /// The read-only fields of the resource. A JSON request body may contain them, and they are ignored.
    pub(crate) fn ignored_fields(&self) -> Vec<String> {
        let Some(read) = pool().get_message_by_name(&format!("bellwether.v1.{}", self.ignores))
        else {
            return Vec::new();
        };
        let request = self.method.input();
        let names = read.fields().map(|field| field.name().to_owned());
        names.filter(|name| request.get_field_by_name(name).is_none()).collect()
    }

    /// Reads a JSON body, without the read-only fields of the resource.
    pub fn request_from_json(
        &self,
        mut json: serde_json::Value,
    ) -> Result<DynamicMessage, JsonError> {
        if let Some(object) = json.as_object_mut() {
            let ignored = self.ignored_fields();
            object.retain(|name, _| !ignored.contains(name));
        }
        from_json(self.method.input(), &json)
    }

    /// The reply's field that is sent as the HTTP body; `None` if the whole reply is sent.
    pub fn body_field(&self) -> Option<FieldDescriptor> {
        self.method.output().get_field_by_name(&self.body)
    }

    /// The reply's field that holds the items, if the RPC returns a whole list and does not split it into pages itself.
    pub fn paged_field(&self) -> Option<FieldDescriptor> {
        let reply = self.method.output();
        let unpaged = reply.name().starts_with("List")
            && !self.method.is_server_streaming()
            && reply.get_field_by_name("next_page_token").is_none();
        reply
            .fields()
            .find(|field| unpaged && field.is_list() && field.kind().as_message().is_some())
    }

    /// The type of the items, if the reply is a list that the gateway splits into pages and filters.
    pub fn paged_item(&self) -> Option<MessageDescriptor> {
        self.list_item().filter(|_| self.http_method == "GET")
    }

    /// For a list to which the gateway adds `next_page_token`: the type of its items.
    pub fn list_item(&self) -> Option<MessageDescriptor> {
        if self.stream == "list" {
            Some(self.method.output())
        } else {
            self.paged_field()?.kind().as_message().cloned()
        }
    }

    /// The reply's field that lists the tasks started by the request. A streaming operation has no such field, because
    /// its stream stays open until the work is done.
    pub fn task_field(&self) -> Option<FieldDescriptor> {
        self.method.output().fields().find(|field| {
            !self.read_only
                && !self.method.is_server_streaming()
                && matches!(field.name(), "task" | "tasks")
                && field.kind() == Kind::Uint64
        })
    }
}

/// The field at a dotted path. Only the last part may be a list or a map.
pub fn field_at(message: &MessageDescriptor, path: &str) -> Option<FieldDescriptor> {
    let Some((name, rest)) = path.split_once('.') else { return message.get_field_by_name(path) };
    let field =
        message.get_field_by_name(name).filter(|field| !field.is_list() && !field.is_map())?;
    field_at(field.kind().as_message()?, rest)
}

/// The JSON form of the field at a dotted path.
pub fn value_at(message: &DynamicMessage, path: &str) -> Option<serde_json::Value> {
    match path.split_once('.') {
        Some((name, rest)) => value_at(message.get_field_by_name(name)?.as_message()?, rest),
        None => {
            let field = message.descriptor().get_field_by_name(path)?;
            serde_json::to_value(FieldJson(message, &field)).ok()
        }
    }
}

fn text_at(message: &DynamicMessage, path: &str) -> String {
    match value_at(message, path) {
        Some(serde_json::Value::String(text)) => text,
        Some(serde_json::Value::Null) | None => String::new(),
        Some(other) => other.to_string(),
    }
}
