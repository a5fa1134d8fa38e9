//! Parses the lines of an export in order, and detects missing and surplus lines.

use atoll_antientropy::Kind;

use crate::export::ExportLine;

/// The state of parsing one export from its first line.
#[derive(Debug, Default)]
pub struct ExportParser {
    /// The kind in the header, once it has been parsed.
    kind: Option<Kind>,
    is_sorted: bool,
    entries: u64,
    is_complete: bool,
}

impl ExportParser {
    /// Parses the next line. Returns `None` for a blank line.
    ///
    /// # Errors
    /// Describes why the line is malformed or out of place. The caller adds the line number.
    pub fn parse(&mut self, line: &[u8]) -> Result<Option<ExportLine>, String> {
        if line.trim_ascii().is_empty() {
            return Ok(None);
        }
        if self.is_complete {
            return Err("unexpected data after the last line of the export".into());
        }
        let Some(kind) = self.kind else {
            let header = ExportLine::parse_header(line)?;
            (self.kind, self.is_sorted) = (Some(header.kind), header.sorted);
            return Ok(Some(ExportLine::Header(header)));
        };
        let parsed = ExportLine::parse_body(line)?;
        match &parsed {
            ExportLine::Entry(_) if self.is_sorted => {
                return Err("missing field `sort`, which each row of a sorted bucket needs".into());
            }
            ExportLine::Row(..) if !self.is_sorted => {
                return Err("the entry has a `sort` key, but the header is not `sorted`".into());
            }
            ExportLine::Entry(entry) | ExportLine::Row(entry, _) if entry.value.kind() != kind => {
                let actual = entry.value.kind();
                return Err(format!("the value is of kind `{actual}`, but the export is `{kind}`"));
            }
            ExportLine::Entry(_) | ExportLine::Row(..) => self.entries += 1,
            ExportLine::End { keys: Some(keys) } if *keys != self.entries => {
                return Err(format!(
                    "the last line counts {keys} keys, but {} precede it; if lines were added or \
                     removed on purpose, remove its field `keys`",
                    self.entries
                ));
            }
            ExportLine::End { .. } => self.is_complete = true,
            ExportLine::Header(_) | ExportLine::Checkpoint(_) => {}
        }
        Ok(Some(parsed))
    }

    /// Returns the number of entries parsed so far.
    pub fn entries(&self) -> u64 {
        self.entries
    }

    /// Returns true once the last line has been parsed. Input that ends earlier is truncated.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parser_for(kind: &str) -> ExportParser {
        let mut parser = ExportParser::default();
        let header = format!(r#"{{"schema":"atoll.export/v1","bucket":"b","kind":"{kind}"}}"#);
        parser.parse(header.as_bytes()).expect("valid header");
        parser
    }

    #[test]
    fn every_kind_of_line_is_encoded_as_it_was_parsed() {
        let lines = [
            ("register", r#"{"key":"a\n","register":[{"value":""},{"value":"","expires_ms":7}]}"#),
            ("lww", r#"{"key":{"base64":"/wA="},"lww":{"base64":"wps="},"expires_ms":7}"#),
            ("counter", r#"{"key":"k","counter":"-9007199254740992"}"#),
            ("counter", r#"{"key":"k","counter":9007199254740991}"#),
            ("set", r#"{"key":"k","set":["","a",{"base64":"/w=="}]}"#),
            ("flag", r#"{"key":"k","flag":true}"#),
            ("max", r#"{"key":"k","max":-3}"#),
            ("map", r#"{"key":"k","map":[{"key":"f","map":[{"key":"g","counter":0}]}]}"#),
            ("strong", r#"{"key":"k","strong":"ü"}"#),
            ("strong", r#"{"checkpoint":"abc"}"#),
            ("strong", r#"{"end":true,"keys":0}"#),
        ];
        for (kind, line) in lines {
            let mut encoded = Vec::new();
            let parsed = parser_for(kind).parse(line.as_bytes()).expect(line);
            parsed.expect("not blank").encode(&mut encoded);
            assert_eq!(String::from_utf8(encoded), Ok(format!("{line}\n")));
        }
    }

    #[test]
    fn malformed_or_misplaced_line_is_rejected_with_its_cause() {
        let lines = [
            (r#"{"key":"k","map":[{"key":"f","lww":"v"#, "EOF while parsing a string at column"),
            (r#"{"key":"k","lww":"v"}"#, "of kind `lww`, but the export is `map`"),
            (r#"{"key":"k","map":[{"key":"f","lww":"v","expires":1}]}"#, "unknown field"),
            (r#"{"key":"k","map":[],"expires_ms":253402300800000}"#, "after the year 9999"),
            (r#"{"key":"k","map":[{"key":"f","lww":"v","max":1}]}"#, "exactly one"),
            (r#"{"key":"k","map":[{"key":"f","max":1},{"key":"f","max":2}]}"#, "two fields"),
            (r#"{"key":"k","map":[{"key":"f","counter":1.5}]}"#, "expected an integer"),
            (r#"{"key":"k","map":[{"key":"f","set":[]}]}"#, "`set` is empty"),
            (r#"{"key":{"base64":"a"},"flag":true}"#, "invalid base64"),
            (r#"{"key":"k"}"#, "exactly one"),
            ("{}", "missing field `key`"),
            (r#"{"end":true,"keys":1}"#, "counts 1 keys, but 0 precede it"),
        ];
        for (line, cause) in lines {
            let error = parser_for("map").parse(line.as_bytes()).expect_err(line);
            assert!(error.contains(cause), "{line}: {error}");
        }
        let entry = br#"{"key":"k","max":1}"#;
        assert!(ExportParser::default().parse(entry).expect_err("no header").contains("header"));
        let mut parser = parser_for("max");
        assert!(parser.parse(br#"{"end":true}"#).is_ok() && parser.is_complete());
        assert!(parser.parse(entry).expect_err("after the end").contains("after the last line"));
    }
}
