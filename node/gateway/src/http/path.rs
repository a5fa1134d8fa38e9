//! What a path names: a bucket and a key, whose bytes can be any.
//!
//! ```text
//!   /v1/buckets/carts/keys/cart%3A7         the key cart:7
//!   /v1/buckets/photos/keys/2026/a.jpg      2026/a.jpg: behind `keys/` a slash is one of the key
//!   /v1/buckets/carts/keys/%FF%00           two bytes that are no text
//!   /v1/buckets/carts/keys/?key64=Li4       the key `..`, in base64url
//! ```
//!
//! The last form is there because parsers of URLs take `.` and `..` for folders, escaped or not, and swallow them.

use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

/// What a path names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Named {
    pub(crate) bucket: String,
    pub(crate) key: Bytes,
}

/// What stands for itself in a path (RFC 3986, unreserved characters).
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

impl Named {
    /// What `{bucket}` and `{key}` of a template are in a path that the router has matched with it. A key is the rest of the path.
    ///
    /// # Errors
    /// The name of the bucket is no text.
    pub(crate) fn of(template: &str, path: &str) -> Result<Named, String> {
        let (mut named, mut rest) = (Named::default(), path);
        for part in template.split('/') {
            if part == "{key}" {
                named.key = percent_decode_str(rest).collect();
                break;
            }
            let (this, behind) = rest.split_once('/').unwrap_or((rest, ""));
            if part == "{bucket}" {
                let name = percent_decode_str(this).decode_utf8();
                named.bucket = name.map_err(|_| "the name of a bucket is UTF-8")?.into_owned();
            }
            rest = behind;
        }
        Ok(named)
    }

    /// The path of this key, and its query if it needs one.
    pub(crate) fn url(&self) -> (String, Option<String>) {
        let bucket = escaped(self.bucket.as_bytes());
        let is_swallowed =
            self.key.split(|byte| *byte == b'/').any(|part| matches!(part, b"." | b".."));
        match is_swallowed {
            true => {
                let key = BASE64URL_NOPAD.encode(&self.key);
                (format!("/v1/buckets/{bucket}/keys/"), Some(format!("key64={key}")))
            }
            false => (format!("/v1/buckets/{bucket}/keys/{}", escaped(&self.key)), None),
        }
    }
}

fn escaped(bytes: &[u8]) -> String {
    percent_encode(bytes, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: &str = "/v1/buckets/{bucket}/keys/{key}";

    /// Keys of all bytes there are, and those that parsers of URLs change, come back from their own URL.
    #[test]
    fn a_key_comes_back_from_its_url() {
        let check = |key: &[u8], expected: &str| {
            let named = Named { bucket: "a b@1f".into(), key: Bytes::copy_from_slice(key) };
            let (path, query) = named.url();
            let url =
                path.clone() + &query.clone().map_or(String::new(), |query| format!("?{query}"));
            assert_eq!(url, format!("/v1/buckets/a%20b%401f/keys/{expected}"));
            match query {
                None => assert_eq!(Named::of(KEYS, &path), Ok(named)),
                Some(query) => {
                    let key64 = query.strip_prefix("key64=").expect("the key");
                    assert_eq!(BASE64URL_NOPAD.decode(key64.as_bytes()).as_deref(), Ok(key));
                }
            }
        };
        check(b"cart:7", "cart%3A7");
        check(b"a/b c", "a%2Fb%20c");
        check(b"\xff\0%", "%FF%00%25");
        check(b"a..b.", "a..b.");
        check(b"..", "?key64=Li4");
        check(b"a/./b", "?key64=YS8uL2I");
        for byte in 0..=u8::MAX {
            let named = Named { bucket: "b".into(), key: Bytes::copy_from_slice(&[byte, b'x']) };
            assert_eq!(Named::of(KEYS, &named.url().0), Ok(named));
        }
    }

    /// Whoever types a URL need not escape slashes.
    #[test]
    fn a_slash_is_one_of_the_key() {
        let named = Named::of(KEYS, "/v1/buckets/photos/keys/2026//a.jpg").expect("it names a key");
        assert_eq!((named.bucket.as_str(), &named.key[..]), ("photos", &b"2026//a.jpg"[..]));
        let named =
            Named::of("/v1/explain/{bucket}/{key}", "/v1/explain/b/k").expect("so does this");
        assert_eq!((named.bucket.as_str(), &named.key[..]), ("b", &b"k"[..]));
        assert!(Named::of(KEYS, "/v1/buckets/%FF/keys/a").is_err());
    }
}
