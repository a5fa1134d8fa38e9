//! Extracts the bucket and the key, which may contain arbitrary bytes, from a URL path.
//!
//! ```text
//!   /v1/buckets/carts/keys/cart%3A7         the key cart:7
//!   /v1/buckets/photos/keys/2026/a.jpg      2026/a.jpg: slashes after `keys/` are part of the key
//!   /v1/buckets/carts/keys/%FF%00           two bytes that are not valid UTF-8
//!   /v1/buckets/carts/keys/?key64=Li4       the key `..`, in base64url
//! ```
//!
//! The last form exists because URL parsers remove the path segments `.` and `..`, even if they are
//! percent-encoded. Proxies also reject `%00` and may merge adjacent slashes.

use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

/// The bucket and key in a request path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PathTarget {
    pub(crate) bucket: String,
    pub(crate) key: Bytes,
}

/// The bytes to percent-encode: all except the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

impl PathTarget {
    /// Extracts `{bucket}` and `{key}` from a path that matches `template`. The key is the rest of
    /// the path. The name of an `{index}` takes the place of the key.
    ///
    /// # Errors
    /// Fails if the bucket name is empty or not valid UTF-8.
    pub(crate) fn parse(template: &str, path: &str) -> Result<PathTarget, String> {
        let mut target = PathTarget::default();
        let mut rest = path;
        for part in template.split('/') {
            if matches!(part, "{key}" | "{index}") {
                target.key = percent_decode_str(rest).collect();
                break;
            }
            let (segment, tail) = rest.split_once('/').unwrap_or((rest, ""));
            if part == "{bucket}" {
                let name = percent_decode_str(segment).decode_utf8();
                target.bucket =
                    name.map_err(|_| "the bucket name must be valid UTF-8")?.into_owned();
                if target.bucket.is_empty() {
                    return Err("the bucket name in the path is empty".into());
                }
            }
            rest = tail;
        }
        Ok(target)
    }

    /// Returns the URL path of the key, and a query string if one is needed.
    pub(crate) fn url(&self) -> (String, Option<String>) {
        let bucket = percent_encode(self.bucket.as_bytes(), ESCAPED);
        let is_fragile = self.key.contains(&0)
            || self.key.split(|byte| *byte == b'/').any(|part| matches!(part, b"" | b"." | b".."));
        if is_fragile {
            let key = BASE64URL_NOPAD.encode(&self.key);
            (format!("/v1/buckets/{bucket}/keys/"), Some(format!("key64={key}")))
        } else {
            (format!("/v1/buckets/{bucket}/keys/{}", percent_encode(&self.key, ESCAPED)), None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: &str = "/v1/buckets/{bucket}/keys/{key}";

    /// Covers every byte value, and the keys that URL parsers would normalize.
    #[test]
    fn key_round_trips_through_its_url() {
        let check = |key: &[u8], expected: &str| {
            let target = PathTarget { bucket: "a b@1f".into(), key: Bytes::copy_from_slice(key) };
            let (path, query) = target.url();
            let url =
                path.clone() + &query.clone().map_or(String::new(), |query| format!("?{query}"));
            assert_eq!(url, format!("/v1/buckets/a%20b%401f/keys/{expected}"));
            match query {
                None => assert_eq!(PathTarget::parse(KEYS, &path), Ok(target)),
                Some(query) => {
                    let key64 = query.strip_prefix("key64=").expect("the key");
                    assert_eq!(BASE64URL_NOPAD.decode(key64.as_bytes()).as_deref(), Ok(key));
                }
            }
        };
        check(b"cart:7", "cart%3A7");
        check(b"a/b c", "a%2Fb%20c");
        check(b"\xff\x01%", "%FF%01%25");
        check(b"\0", "?key64=AA");
        check(b"a//b", "?key64=YS8vYg");
        check(b"a..b.", "a..b.");
        check(b"..", "?key64=Li4");
        check(b"a/./b", "?key64=YS8uL2I");
        for byte in 1..=u8::MAX {
            let target =
                PathTarget { bucket: "b".into(), key: Bytes::copy_from_slice(&[b'x', byte, b'x']) };
            assert_eq!(PathTarget::parse(KEYS, &target.url().0), Ok(target));
        }
    }

    /// An empty name would skip the lookup of the bucket and select the default one.
    #[test]
    fn empty_bucket_name_is_rejected_for_every_resource() {
        for resource in crate::http::resources::RESOURCES {
            let path = resource.path.replace("{bucket}", "").replace("{key}", "k");
            let is_rejected = PathTarget::parse(resource.path, &path).is_err();
            assert_eq!(is_rejected, resource.path.contains("{bucket}"), "{path}");
        }
    }

    #[test]
    fn unescaped_slashes_are_part_of_the_key() {
        let target =
            PathTarget::parse(KEYS, "/v1/buckets/photos/keys/2026//a.jpg").expect("valid path");
        assert_eq!((target.bucket.as_str(), &target.key[..]), ("photos", &b"2026//a.jpg"[..]));
        let target =
            PathTarget::parse("/v1/explain/{bucket}/{key}", "/v1/explain/b/k").expect("valid path");
        assert_eq!((target.bucket.as_str(), &target.key[..]), ("b", &b"k"[..]));
        assert!(PathTarget::parse(KEYS, "/v1/buckets/%FF/keys/a").is_err());
    }
}
