//! Writes the fields of log lines and spans as `tracing-subscriber` does, but faster for plain strings and digits.
//!
//! The fields of a span are written when it is created, and each handler call has a span. The default
//! escapes each string character by character, which takes as long as the delivery of the event.

use std::error::Error;
use std::fmt::{self, Debug};

use tracing::field::{Field, Visit};
use tracing_subscriber::field::{RecordFields, VisitOutput};
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, DefaultVisitor, Writer};

/// Has room for the span of a handler call.
const LINE_BYTES: usize = 128;

pub(super) struct Fields;

impl<'w> FormatFields<'w> for Fields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        if writer.has_ansi_escapes() {
            return DefaultFields::new().format_fields(writer, fields);
        }
        let mut line = Line { text: String::with_capacity(LINE_BYTES), result: Ok(()) };
        fields.record(&mut line);
        line.result.and_then(|()| writer.write_str(&line.text))
    }
}

struct Line {
    text: String,
    result: fmt::Result,
}

/// Whether the default writes the field with its name as it is.
fn is_plain(name: &str) -> bool {
    name != "message" && !name.starts_with("r#")
}

impl Line {
    fn push_name(&mut self, name: &str) {
        let separator = if self.text.is_empty() { "" } else { " " };
        self.text.extend([separator, name, "="]);
    }

    fn record_by_default(&mut self, record: impl FnOnce(&mut DefaultVisitor<'_>)) {
        let is_empty = self.text.is_empty();
        let mut visitor = DefaultVisitor::new(Writer::new(&mut self.text), is_empty);
        record(&mut visitor);
        self.result = self.result.and(visitor.finish());
    }
}

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        let needs_no_escape = |byte| matches!(byte, b' '..=b'~') && byte != b'"' && byte != b'\\';
        let name = field.name();
        if !is_plain(name) || !value.bytes().all(needs_no_escape) {
            return self.record_by_default(|visitor| visitor.record_str(field, value));
        }
        self.push_name(name);
        self.text.extend(["\"", value, "\""]);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        match u32::try_from(value).ok().and_then(|value| char::from_digit(value, 10)) {
            Some(digit) if is_plain(field.name()) => {
                self.push_name(field.name());
                self.text.push(digit);
            }
            _ => self.record_debug(field, &value),
        }
    }

    fn record_error(&mut self, field: &Field, value: &(dyn Error + 'static)) {
        self.record_by_default(|visitor| visitor.record_error(field, value));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_by_default(|visitor| visitor.record_debug(field, value));
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn logged(fields: impl for<'w> FormatFields<'w> + Send + Sync + 'static) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber =
            tracing_subscriber::fmt().with_ansi(false).without_time().fmt_fields(fields);
        tracing::subscriber::with_default(
            subscriber.with_writer(file.reopen().unwrap()).finish(),
            || {
                for key in ["plain", "", "it's", "a \"b\" \\", "two\nlines", "größe"] {
                    let _span = tracing::error_span!("event", group = "mail", key, attempt = 2_u32)
                        .entered();
                    tracing::warn!(r#type = "a.v1", key, n_bytes = key.len() * 2, "failed: {key}");
                }
            },
        );
        fs::read_to_string(file).unwrap()
    }

    #[test]
    fn lines_equal_the_lines_of_the_default() {
        let expected = logged(DefaultFields::new());
        assert!(expected.contains(r#"event{group="mail" key="plain" attempt=2}"#), "{expected}");
        assert_eq!(logged(Fields), expected);
    }
}
