//! The conversion between a Rust type and the generated type that represents it, and the macros that derive a
//! conversion from a list of names.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;
use std::path::PathBuf;

use bellwether_core::Actor;
use bellwether_core::command::Change;
use bellwether_types::network::{Cidr, FirewallRule};
use bellwether_types::vm::Revision;
use bellwether_types::{Epoch, Features, Id, Mac, NodeId, TaskId, VmmReason};
use uuid::Uuid;

use crate::{DecodeError, pb};

/// Converts a Rust type to and from `W`, the type of its field or message in the generated protobuf code.
pub trait Convert<W>: Sized {
    fn to_wire(&self) -> W;
    fn from_wire(wire: W) -> Result<Self, DecodeError>;
}

/// Converts a message field that is not optional in Rust. A missing field reads as an empty message.
macro_rules! required {
    ($rust:ty => $wire:ty) => {
        impl $crate::Convert<Option<$wire>> for $rust {
            fn to_wire(&self) -> Option<$wire> {
                Some(<Self as $crate::Convert<$wire>>::to_wire(self))
            }

            fn from_wire(wire: Option<$wire>) -> Result<Self, $crate::DecodeError> {
                <Self as $crate::Convert<$wire>>::from_wire(wire.unwrap_or_default())
            }
        }
    };
}

/// Converts between a struct and a message whose fields have the same names. All fields of the struct must be listed.
///
/// Some fields were renamed in Rust but keep their released name in the `.proto` file. In this macro and the following
/// ones, list those as `as { rust_name: proto_name }`.
macro_rules! message {
    ($rust:ty => $wire:ident { $($field:ident),* $(,)? } $(as { $($ours:ident: $released:ident),* })?) => {
        impl $crate::Convert<pb::$wire> for $rust {
            #[allow(clippy::needless_update, reason = "the message may have more fields")]
            fn to_wire(&self) -> pb::$wire {
                pb::$wire {
                    $($field: $crate::Convert::to_wire(&self.$field),)*
                    $($($released: $crate::Convert::to_wire(&self.$ours),)*)?
                    ..Default::default()
                }
            }

            fn from_wire(wire: pb::$wire) -> Result<Self, $crate::DecodeError> {
                Ok(Self {
                    $($field: $crate::Convert::from_wire(wire.$field)?,)*
                    $($($ours: $crate::Convert::from_wire(wire.$released)?,)*)?
                })
            }
        }
        required!($rust => pb::$wire);
    };
}

/// Converts between a pair and a message with two fields.
macro_rules! pair {
    ($rust:ty => $wire:ident { $first:ident, $second:ident }) => {
        impl $crate::Convert<pb::$wire> for $rust {
            #[allow(clippy::needless_update, reason = "the message may have more fields")]
            fn to_wire(&self) -> pb::$wire {
                pb::$wire {
                    $first: self.0.to_wire(),
                    $second: self.1.to_wire(),
                    ..Default::default()
                }
            }

            fn from_wire(wire: pb::$wire) -> Result<Self, $crate::DecodeError> {
                Ok((Convert::from_wire(wire.$first)?, Convert::from_wire(wire.$second)?))
            }
        }
    };
}

/// Converts between a Rust enum without data and a protobuf `enum` whose values have the same names.
macro_rules! enumeration {
    ($rust:ident { $($variant:ident),* $(,)? } $(as { $($ours:ident: $released:ident),* })?) => {
        impl $crate::Convert<i32> for $rust {
            fn to_wire(&self) -> i32 {
                match self {
                    $(Self::$variant => pb::$rust::$variant.into(),)*
                    $($(Self::$ours => pb::$rust::$released.into(),)*)?
                }
            }

            fn from_wire(wire: i32) -> Result<Self, $crate::DecodeError> {
                match pb::$rust::try_from(wire) {
                    $(Ok(pb::$rust::$variant) => Ok(Self::$variant),)*
                    $($(Ok(pb::$rust::$released) => Ok(Self::$ours),)*)?
                    _ => Err($crate::DecodeError::Invalid(stringify!($rust))),
                }
            }
        }
    };
}

/// Converts between an enum with data and a message with a `oneof kind`. A variant without data maps to `Empty`, and a
/// variant with fields to a nested message of the same name. The `else` block holds match arms for variants that are
/// decoded but never encoded.
macro_rules! oneof {
    ($rust:ty => $wire:ident in $module:ident {
        $($variant:ident $(($value:ident))? $({ $($field:ident),* $(,)? })?),* $(,)?
    } $(as { $($ours:ident: $released:ident),* })? $(else { $($other:pat => $fallback:expr,)* })?) => {
        impl $crate::Convert<pb::$wire> for $rust {
            #[allow(clippy::needless_update, reason = "a nested message may have more fields")]
            #[allow(clippy::useless_conversion, reason = "only some messages are boxed")]
            fn to_wire(&self) -> pb::$wire {
                let kind = match self {
                    $(Self::$variant $(($value))? $({ $($field),* })? => pb::$module::Kind::$variant(
                        oneof!(@payload $module $variant $(($value))? $({ $($field),* })?)
                    ),)*
                    $($(Self::$ours(it) => pb::$module::Kind::$released($crate::Convert::to_wire(it)),)*)?
                    $($($other => $fallback,)*)?
                };
                pb::$wire { kind: Some(kind) }
            }

            fn from_wire(wire: pb::$wire) -> Result<Self, $crate::DecodeError> {
                match wire.kind {
                    $(Some(pb::$module::Kind::$variant(_data)) => Ok(Self::$variant
                        $(({ let $value = _data; $crate::Convert::from_wire($value)? }))?
                        $({ $($field: $crate::Convert::from_wire(_data.$field)?),* })?
                    ),)*
                    $($(Some(pb::$module::Kind::$released(it)) => $crate::Convert::from_wire(it).map(Self::$ours),)*)?
                    _ => Err($crate::DecodeError::Invalid(stringify!($wire))),
                }
            }
        }
        required!($rust => pb::$wire);
    };
    (@payload $module:ident $variant:ident) => { pb::Empty {} };
    (@payload $module:ident $variant:ident ($value:ident)) => { $crate::Convert::to_wire($value) };
    (@payload $module:ident $variant:ident { $($field:ident),* }) => {
        // The `into` is needed because prost boxes recursive messages.
        pb::$module::$variant { $($field: $crate::Convert::to_wire($field),)* ..Default::default() }.into()
    };
}

/// Implements `Convert` for scalar types, from one function for each direction.
macro_rules! scalars {
    ($($rust:ty => $wire:ty: $to:expr, $from:expr;)*) => {$(
        impl Convert<$wire> for $rust {
            fn to_wire(&self) -> $wire {
                let to: fn(&Self) -> $wire = $to;
                to(self)
            }

            fn from_wire(wire: $wire) -> Result<Self, DecodeError> {
                let from: fn($wire) -> Option<Self> = $from;
                from(wire).ok_or(DecodeError::Invalid(stringify!($rust)))
            }
        }
    )*};
}

scalars! {
    () => pb::Empty: |()| pb::Empty {}, |_| Some(());
    bool => bool: Clone::clone, Some;
    u8 => u8: Clone::clone, Some;
    u8 => u32: |it| (*it).into(), |it| it.try_into().ok();
    u16 => u32: |it| (*it).into(), |it| it.try_into().ok();
    u32 => u32: Clone::clone, Some;
    u64 => u64: Clone::clone, Some;
    i32 => i32: Clone::clone, Some;
    Revision => u32: |it| it.number(), Revision::from_number;
    String => String: Clone::clone, Some;
    // Paths come from the API and from settings, so they are UTF-8.
    PathBuf => String: |it| it.to_string_lossy().into_owned(), |it| Some(it.into());
    [u8; 6] => Vec<u8>: |it| it.to_vec(), |it| it.try_into().ok();
    [u8; 32] => Vec<u8>: |it| it.to_vec(), |it| it.try_into().ok();
    Mac => Vec<u8>: |it| it.0.to_vec(), |it| it.try_into().ok().map(Mac);
    NodeId => u64: |it| it.0, |it| Some(NodeId(it));
    TaskId => u64: |it| it.0, |it| Some(TaskId(it));
    Epoch => u64: |it| it.0, |it| Some(Epoch(it));
    Ipv4Addr => u32: |it| it.to_bits(), |it| Some(it.into());
    Cidr => String: ToString::to_string, |it| it.parse().ok();
    FirewallRule => String: ToString::to_string, |it| it.parse().ok();
    Actor => String: ToString::to_string, |it| Some(it.as_str().into());
    VmmReason => String: |it| it.code().into(), |it| Some(VmmReason::of(&it));
    Features => Vec<u32>: |it| it.0.clone(), |it| Some(Features(it));
}

impl<K> Convert<Vec<u8>> for Id<K> {
    fn to_wire(&self) -> Vec<u8> {
        self.uuid().as_bytes().to_vec()
    }

    fn from_wire(wire: Vec<u8>) -> Result<Self, DecodeError> {
        Uuid::from_slice(&wire).map(Self::from_uuid).map_err(|_| DecodeError::Invalid("UUID"))
    }
}

impl<W, T: Convert<W>> Convert<Option<W>> for Option<T> {
    fn to_wire(&self) -> Option<W> {
        self.as_ref().map(T::to_wire)
    }

    fn from_wire(wire: Option<W>) -> Result<Self, DecodeError> {
        wire.map(T::from_wire).transpose()
    }
}

/// Converts a command that is nested in another command.
impl Convert<Box<pb::Change>> for Box<Change> {
    fn to_wire(&self) -> Box<pb::Change> {
        Box::new((**self).to_wire())
    }

    fn from_wire(wire: Box<pb::Change>) -> Result<Self, DecodeError> {
        Change::from_wire(*wire).map(Box::new)
    }
}

macro_rules! repeated {
    ($($collection:ident $(where $bound:ident)?),*) => {$(
        impl<W, T: Convert<W> $(+ $bound)?> Convert<Vec<W>> for $collection<T> {
            fn to_wire(&self) -> Vec<W> {
                self.iter().map(T::to_wire).collect()
            }

            fn from_wire(wire: Vec<W>) -> Result<Self, DecodeError> {
                wire.into_iter().map(T::from_wire).collect()
            }
        }
    )*};
}

repeated!(Vec, VecDeque, BTreeSet where Ord);

impl<W, T: Convert<W>> Convert<BTreeMap<String, W>> for BTreeMap<String, T> {
    fn to_wire(&self) -> BTreeMap<String, W> {
        self.iter().map(|(key, value)| (key.clone(), value.to_wire())).collect()
    }

    fn from_wire(wire: BTreeMap<String, W>) -> Result<Self, DecodeError> {
        wire.into_iter().map(|(key, value)| Ok((key, T::from_wire(value)?))).collect()
    }
}

/// Converts messages that only wrap one field, `value`.
macro_rules! wrappers {
    ($($wire:ident: $value:ty,)*) => {$(
        impl<T: Convert<$value>> Convert<pb::$wire> for T {
            fn to_wire(&self) -> pb::$wire {
                pb::$wire { value: Convert::<$value>::to_wire(self) }
            }

            fn from_wire(wire: pb::$wire) -> Result<Self, DecodeError> {
                Convert::<$value>::from_wire(wire.value)
            }
        }
    )*};
}

wrappers! {
    OptionalNumber: Option<u64>,
    OptionalText: Option<String>,
    OptionalAttempt: Option<pb::Attempt>,
    OptionalLogId: Option<pb::LogId>,
    OptionalRestartLimit: Option<pb::RestartLimit>,
    Numbers: Vec<u64>,
    Texts: Vec<String>,
    Ids: Vec<Vec<u8>>,
    BootOrder: Vec<i32>,
    Groups: BTreeMap<String, i32>,
}

oneof!(Result<(), String> => TaskOutcome in task_outcome { Ok(unit), Err(error) });
oneof!(Result<String, String> => TrialResult in trial_result { Ok(text), Err(error) });
// The form that a log line has in postcard.
pair!((u64, String) => LogLine { at, text });
