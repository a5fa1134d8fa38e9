//! How a document is written in our code: [`object!`].

/// An object in JSON, written as that of a struct is; the order of its fields stays.
///
/// ```text
/// object! {
///     node: node.to_string(),
///     epoch,
///     ?seed: seed,               left out if it is `None`
///     ..status,                  all fields of this variable
/// }
/// ```
#[macro_export]
macro_rules! object {
    // each field moves into the brackets, with its type, its value and what serde has to know
    ([$(($field:ident: $type:ty, $value:expr, $how:meta))*]) => {{
        #[expect(non_camel_case_types, reason = "the type of a field has its name")]
        let object = {
            #[derive(serde::Serialize)]
            struct Object<$($field),*> { $(#[$how] $field: $type),* }
            Object { $($field: $value),* }
        };
        object
    }};
    ([$($done:tt)*] ? $field:ident: $value:expr $(, $($rest:tt)*)?) => {
        $crate::object!([
            $($done)*
            ($field: Option<$field>, $value, serde(skip_serializing_if = "Option::is_none"))
        ] $($($rest)*)?)
    };
    ([$($done:tt)*] .. $field:ident $(, $($rest:tt)*)?) => {
        $crate::object!([$($done)* ($field: $field, $field, serde(flatten))] $($($rest)*)?)
    };
    ([$($done:tt)*] $field:ident: $value:expr $(, $($rest:tt)*)?) => {
        $crate::object!([$($done)* ($field: $field, $value, serde())] $($($rest)*)?)
    };
    ([$($done:tt)*] $field:ident $(, $($rest:tt)*)?) => {
        $crate::object!([$($done)* ($field: $field, $field, serde())] $($($rest)*)?)
    };
    ($($fields:tt)+) => { $crate::object!([] $($fields)+) };
}

/// A text that an [`object!`] leaves out if it is empty.
pub fn unless_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    /// Fields stay in their order; what is not there is left out, unless it is to be null.
    #[test]
    fn an_object_is_as_it_stands() {
        let told = object! { keys: 7, ?doubt: None::<u8> };
        let (silent, next) = (None::<u8>, None::<&str>);
        let document = object! {
            schema: "atoll.test/v1",
            ?seed: Some(u64::MAX),
            ..told,
            ..silent,
            next,
            all: [1, 2].map(|number| object! { number }),
        };
        let json = crate::compact(&document);
        let expected = r#"{"schema":"atoll.test/v1","seed":"18446744073709551615","keys":7,"next":null,"all":[{"number":1},{"number":2}]}"#;
        assert_eq!(json, expected);
    }
}
