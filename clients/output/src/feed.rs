//! The document for a page of a change feed, and the text syntax of its cursor and parts.

use atoll_client::{Change, ChangesPage};
use bytes::Bytes;
use data_encoding::BASE64;
use itertools::Itertools;
use serde::Serialize;

use crate::{
    key::{page_text, parse_page},
    name::ByteName,
    object,
    options::context_text,
    reading,
};

/// Builds the `atoll.changes/v1` document.
pub fn page(page: &ChangesPage) -> impl Serialize {
    object! {
        schema: "atoll.changes/v1",
        changes: page.changes.iter().map(change).collect_vec(),
        cursor: page_text(&page.cursor),
        caught_up: page.caught_up,
        // A page that has caught up has read a majority of the owners of every partition.
        receipt: object! { guarantee: if page.caught_up { "strict" } else { "eventual" } },
    }
}

fn change(change: &Change) -> impl Serialize + use<> {
    let found = reading::document(&change.value);
    object! {
        key: ByteName::from(&change.key),
        key_base64: BASE64.encode(&change.key),
        ?sort: change.sort_key.as_ref().map(ByteName::from),
        ?sort_base64: change.sort_key.as_ref().map(|sort_key| BASE64.encode(sort_key)),
        deleted: change.deleted,
        kind: change.value.kind().as_str(),
        ..found,
        ?expires: change.expires_ms.map(reading::format_timestamp),
        ?context: change.context.as_ref().map(context_text),
    }
}

/// Decodes the `cursor` of a page. Empty text means that there is none.
///
/// # Errors
/// Fails if the text is not valid base64url.
pub fn parse_cursor(text: &str) -> Result<Option<Bytes>, String> {
    let cursor = parse_page(text).map_err(|_| "expected the cursor of an earlier page")?;
    Ok((!cursor.is_empty()).then_some(cursor))
}

/// Parses a part such as `2/8` into its number and the number of parts.
///
/// # Errors
/// Fails unless the text consists of two integers and a slash.
pub fn parse_part(text: &str) -> Result<(u16, u16), String> {
    let numbers = text.split_once('/');
    let part = numbers.and_then(|(number, count)| number.parse().ok().zip(count.parse().ok()));
    part.ok_or_else(|| "expected a number and the number of parts, e.g. 2/8".into())
}
