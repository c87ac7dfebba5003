//! Operations on a request in its encoded form. Decoding can use far more memory than the encoded request does: two
//! bytes in a list can become a whole struct.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor};

/// The nesting limit of messages. No valid request is nested deeper.
const DEPTH_MAX: usize = 16;

struct Field<'a> {
    number: u32,
    whole: &'a [u8],
    /// For a length-delimited field, the part of `whole` after the length.
    content: &'a [u8],
}

fn next_field<'a>(bytes: &mut &'a [u8]) -> Result<Field<'a>, DecodeError> {
    let start = *bytes;
    let (number, wire_type) = decode_key(bytes)?;
    let mut value = *bytes;
    skip_field(wire_type, number, bytes, DecodeContext::default())?;
    let whole = &start[..start.len() - bytes.len()];
    let len = match wire_type {
        WireType::LengthDelimited => decode_varint(&mut value)? as usize,
        _ => 0,
    };
    Ok(Field { number, whole, content: &whole[whole.len() - len..] })
}

/// Decodes everything except lists and maps.
pub fn outline(descriptor: MessageDescriptor, bytes: &[u8]) -> Result<DynamicMessage, DecodeError> {
    let mut message = DynamicMessage::new(descriptor);
    merge_outline(&mut message, bytes, 0)?;
    Ok(message)
}

fn merge_outline(
    message: &mut DynamicMessage,
    mut bytes: &[u8],
    depth: usize,
) -> Result<(), DecodeError> {
    let descriptor = prost_reflect::ReflectMessage::descriptor(&*message);
    while !bytes.is_empty() && depth < DEPTH_MAX {
        let Field { number, whole, content } = next_field(&mut bytes)?;
        let single = descriptor.get_field(number).filter(|it| !it.is_list() && !it.is_map());
        let Some(field) = single else { continue };
        match message.get_field_mut(&field).as_message_mut() {
            Some(inner) => merge_outline(inner, content, depth + 1)?,
            None => message.merge(whole)?,
        }
    }
    Ok(())
}

/// Re-encodes a message with the entries of each map sorted, because the gateway encodes them in varying order.
pub fn canonical(descriptor: &MessageDescriptor, bytes: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let mut out = Vec::with_capacity(bytes.len());
    write_canonical(&mut out, descriptor, bytes, 0)?;
    Ok(out)
}

fn write_canonical(
    out: &mut Vec<u8>,
    descriptor: &MessageDescriptor,
    mut bytes: &[u8],
    depth: usize,
) -> Result<(), DecodeError> {
    let mut entries = Vec::new();
    while !bytes.is_empty() {
        let Field { number, whole, content } = next_field(&mut bytes)?;
        match descriptor.get_field(number).map(|field| (field.is_map(), field.kind())) {
            Some((true, _)) => entries.push(whole),
            Some((false, Kind::Message(inner))) if depth < DEPTH_MAX => {
                out.extend_from_slice(&whole[..whole.len() - content.len()]);
                write_canonical(out, &inner, content, depth + 1)?;
            }
            _ => out.extend_from_slice(whole),
        }
    }
    entries.sort_unstable();
    out.extend(entries.concat());
    Ok(())
}

#[cfg(test)]
mod tests {
    use bellwether_proto::v1;
    use serde_json::json;

    use super::*;

    fn descriptor(name: &str) -> MessageDescriptor {
        bellwether_schema::pool().get_message_by_name(&format!("bellwether.v1.{name}")).unwrap()
    }

    #[test]
    fn a_request_outline_keeps_the_target_name_and_omits_lists() {
        let disks = vec![v1::Disk::default(); 1000];
        let spec = Some(v1::VmSpec { name: "web".into(), disks, ..Default::default() });
        let bytes = v1::CreateVmRequest { spec, start: true, ..Default::default() }.encode_to_vec();
        let create = descriptor("CreateVmRequest");
        assert_eq!(canonical(&create, &bytes).unwrap(), bytes);
        assert!(outline(create.clone(), &bytes[..100]).is_err());
        let shown = bellwether_schema::redacted(&outline(create, &bytes).unwrap());
        assert_eq!(shown, json!({"spec": {"name": "web"}, "start": true}));
    }

    #[test]
    fn the_canonical_form_ignores_map_order() {
        let tag = |key: &str| {
            let set_tags = [(key.to_owned(), "1".to_owned())].into();
            v1::EditVmRequest { set_tags, ..Default::default() }.encode_to_vec()
        };
        let of = |keys: [&str; 2]| {
            canonical(&descriptor("EditVmRequest"), &keys.map(tag).concat()).unwrap()
        };
        assert_eq!(of(["a", "b"]), of(["b", "a"]));
        assert_ne!(of(["a", "b"]), of(["a", "c"]));
    }
}
