//! Macros that generate a message's struct, protobuf encoding and JSON encoding from one field list.

/// Defines messages, each a list of `NUMBER name: kind,`. `as "Name"` after a name sets the JSON field name.
macro_rules! messages {
    ($($(#[$doc:meta])* $name:ident { $($fields:tt)* })*) => {
        $(fields! { [$(#[$doc])* $name] [] $($fields)* })*
    };
}

/// Recursive helper of `messages!`: parses one field per step, then generates the message struct and its JSON
/// conversion.
macro_rules! fields {
    ([$(#[$doc:meta])* $name:ident]
     [$({ $tag:tt $field:ident $json:tt [$($prost:tt)*] [$type:ty] [$names:expr] })*]) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, prost::Message)]
        pub struct $name {
            $(
                #[doc = concat!("Field ", stringify!($tag), ".")]
                #[prost($($prost)*, tag = $tag)]
                pub $field: $type,
            )*
        }

        impl $crate::json::Json for $name {
            fn read(value: &serde_json::Value, _: &[&str]) -> Result<Self, String> {
                let _object = $crate::json::expect_object(value)?;
                Ok($name { $($field: $crate::json::read_field(_object, json_name!($field $json), $names)?,)* })
            }

            fn write(&self, out: &mut String, _: &[&str]) {
                out.push('{');
                $($crate::json::write_field(out, json_name!($field $json), &self.$field, $names);)*
                out.push('}');
            }

            fn is_left_out(&self) -> bool {
                false
            }
        }
    };
    ($head:tt $done:tt $tag:tt $field:ident $(as $json:literal)?: $kind:tt, $($rest:tt)*) => {
        kind! { $kind $head $done [$tag $field [$($json)?]] $($rest)* }
    };
}

macro_rules! json_name {
    ($field:ident []) => {
        stringify!($field)
    };
    ($field:ident [$json:literal]) => {
        $json
    };
}

/// Maps a field kind to its prost attribute, Rust type and enum value names, if any.
macro_rules! kind {
    (bool $($rest:tt)*) => { kind! { @ [bool] [bool] [&[]] $($rest)* } };
    (int64 $($rest:tt)*) => { kind! { @ [int64] [i64] [&[]] $($rest)* } };
    (uint64 $($rest:tt)*) => { kind! { @ [uint64] [u64] [&[]] $($rest)* } };
    (uint32 $($rest:tt)*) => { kind! { @ [uint32] [u32] [&[]] $($rest)* } };
    (string $($rest:tt)*) => { kind! { @ [string] [String] [&[]] $($rest)* } };
    (bytes $($rest:tt)*) => { kind! { @ [bytes = "bytes"] [$crate::Bytes] [&[]] $($rest)* } };
    ((optional int64) $($rest:tt)*) => { kind! { @ [int64, optional] [Option<i64>] [&[]] $($rest)* } };
    ((optional bytes) $($rest:tt)*) => {
        kind! { @ [bytes = "bytes", optional] [Option<$crate::Bytes>] [&[]] $($rest)* }
    };
    ((many string) $($rest:tt)*) => { kind! { @ [string, repeated] [Vec<String>] [&[]] $($rest)* } };
    ((many bytes) $($rest:tt)*) => {
        kind! { @ [bytes = "bytes", repeated] [Vec<$crate::Bytes>] [&[]] $($rest)* }
    };
    ((named $enum:ident) $($rest:tt)*) => { kind! { @ [int32] [i32] [$enum::NAMES] $($rest)* } };
    ((many named $enum:ident) $($rest:tt)*) => {
        kind! { @ [int32, repeated] [Vec<i32>] [$enum::NAMES] $($rest)* }
    };
    ((one $message:ident) $($rest:tt)*) => {
        kind! { @ [message, optional] [Option<$message>] [&[]] $($rest)* }
    };
    ((boxed $message:ident) $($rest:tt)*) => {
        kind! { @ [message, optional, boxed] [Option<Box<$message>>] [&[]] $($rest)* }
    };
    ((many $message:ident) $($rest:tt)*) => {
        kind! { @ [message, repeated] [Vec<$message>] [&[]] $($rest)* }
    };
    (@ $prost:tt $type:tt $names:tt $head:tt [$($done:tt)*] [$($field:tt)*] $($rest:tt)*) => {
        fields! { $head [$($done)* { $($field)* $prost $type $names }] $($rest)* }
    };
}

/// Defines enums numbered from 0. Messages store them as integers, since clients may send unknown values.
macro_rules! enumerations {
    ($($(#[$doc:meta])* $name:ident { $($value:ident $text:literal),* })*) => {
        $(
            $(#[$doc])*
            #[derive(Clone, Copy, Debug, PartialEq, Eq)]
            pub enum $name {
                $(#[doc = concat!("`", $text, "`.")] $value,)*
            }

            impl $name {
                const NAMES: &[&str] = &[$($text),*];

                /// The enum variant with this protobuf number; `None` if the number is unknown.
                pub fn of(number: i32) -> Option<$name> {
                    [$($name::$value),*].get(usize::try_from(number).ok()?).copied()
                }
            }
        )*
    };
}
