//! Reads the field options `values` and `required`. `api.proto` explains them.

use prost_reflect::{FieldDescriptor, Value};

use crate::pool;

/// How the empty string is written in the protobuf field option `values`, which lists a field's allowed values.
const EMPTY: &str = "''";

/// The allowed values of a field, including the empty string if a reply can have it. Empty if any value is allowed.
pub fn values(field: &FieldDescriptor) -> Vec<String> {
    let listed = option(field, "bellwether.v1.values");
    let mut words = Vec::new();
    for word in listed.as_str().unwrap_or_default().split_whitespace() {
        match field_named(word) {
            Some(other) => words.extend(values(&other).into_iter().filter(|it| !it.is_empty())),
            None if word == EMPTY => words.push(String::new()),
            None => words.push(word.to_owned()),
        }
    }
    words
}

/// Whether the field is required in every request that contains its message.
pub fn is_required(field: &FieldDescriptor) -> bool {
    option(field, "bellwether.v1.required").as_bool() == Some(true)
}

/// The field that a name such as `Vm.state` means.
pub fn field_named(name: &str) -> Option<FieldDescriptor> {
    let (message, field) = name.split_once('.')?;
    pool().get_message_by_name(&format!("bellwether.v1.{message}"))?.get_field_by_name(field)
}

fn option(field: &FieldDescriptor, name: &str) -> Value {
    let option = pool().get_extension_by_name(name).expect("api.proto declares the option");
    field.options().get_extension(&option).into_owned()
}
