//! Turns the errors of the validator into one error for each wrong field.
//!
//! The validator says of an enum only that no branch matches. The publisher needs the errors of the branch
//! that it meant, or else the list of variants.

use jsonschema::ValidationError;
use jsonschema::error::ValidationErrorKind as Kind;
use serde_json::Value;
use tidings_api::FieldError;

use crate::subschemas::pointer_to;
use crate::validate::word_class;

/// The most errors that are reported for one event.
const ERRORS_MAX: usize = 32;
/// The most characters of a pointer and of a detail.
pub(crate) const TEXT_CHARS_MAX: usize = 200;

/// Turns the errors of the validator into errors of fields. The errors quote no values, because bridges log them.
pub(crate) fn field_errors<'a>(
    errors: impl Iterator<Item = ValidationError<'a>>,
) -> Vec<FieldError> {
    let mut fields: Vec<_> = errors.take(ERRORS_MAX).flat_map(|error| explain(&error)).collect();
    fields.dedup();
    fields.truncate(ERRORS_MAX);
    fields
}

/// An error at this JSON Pointer into the payload.
pub(crate) fn in_payload(pointer: &str, detail: &str) -> FieldError {
    let cut = |text: &str| text.chars().take(TEXT_CHARS_MAX).collect::<String>();
    FieldError { pointer: format!("#/data{}", cut(pointer)), detail: cut(detail) }
}

fn explain(error: &ValidationError<'_>) -> Vec<FieldError> {
    let pointer = error.instance_path().as_str();
    match error.kind() {
        Kind::Required { property } => {
            vec![in_payload(
                &pointer_to(pointer, property.as_str().unwrap_or_default()),
                "is required",
            )]
        }
        Kind::AdditionalProperties { unexpected } | Kind::UnevaluatedProperties { unexpected } => {
            let unknown =
                |name: &String| in_payload(&pointer_to(pointer, name), "is not a known field");
            unexpected.iter().take(ERRORS_MAX).map(unknown).collect()
        }
        Kind::AnyOf { context } | Kind::OneOfNotValid { context } => {
            explain_branches(pointer, context)
        }
        Kind::Constant { .. } | Kind::Enum { .. } => {
            vec![must_be(pointer, allowed_by(error).iter())]
        }
        Kind::Format { format } => vec![in_payload(pointer, &format!("is not a valid {format}"))],
        Kind::Pattern { pattern } => {
            let pattern = word_class::as_written(pattern);
            vec![in_payload(pointer, &format!("does not match \"{pattern}\""))]
        }
        Kind::AdditionalItems { limit } => {
            vec![in_payload(&format!("{pointer}/{limit}"), "is not a known item")]
        }
        Kind::PropertyNames { error } => {
            let name = error.instance().as_str();
            let field = name.map_or_else(|| pointer.to_owned(), |name| pointer_to(pointer, name));
            let of_name =
                |it: FieldError| in_payload(&field, &format!("has a name that {}", it.detail));
            explain(error).into_iter().map(of_name).collect()
        }
        _ => vec![in_payload(pointer, error.masked_with("").to_string().trim_start())],
    }
}

fn explain_branches(pointer: &str, branches: &[Vec<ValidationError<'_>>]) -> Vec<FieldError> {
    let explain_all = |errors: &Vec<ValidationError<'_>>| {
        errors.iter().take(ERRORS_MAX).flat_map(explain).collect::<Vec<_>>()
    };
    let meant =
        branches.iter().filter(|errors| !errors.iter().any(|it| is_other_variant(it, pointer)));
    if let Some(errors) = meant.map(explain_all).min_by_key(Vec::len) {
        return errors;
    }
    let names = branches.iter().flatten().filter(|it| is_other_variant(it, pointer));
    let names: Vec<_> = names.filter(|error| !allowed_by(error).is_empty()).collect();
    let Some(first) = names.first() else {
        return branches.first().map(explain_all).unwrap_or_default();
    };
    let at_tag = names.iter().filter(|error| error.instance_path() == first.instance_path());
    vec![must_be(first.instance_path().as_str(), at_tag.flat_map(|error| allowed_by(error)))]
}

/// Whether an error of a branch shows that the value at `pointer` was not meant for that branch.
fn is_other_variant(error: &ValidationError<'_>, pointer: &str) -> bool {
    let depth =
        error.instance_path().as_str().strip_prefix(pointer).map(|it| it.matches('/').count());
    match error.kind() {
        Kind::Constant { .. } => matches!(depth, Some(0 | 1)),
        // Schemas from before `const` write a tag like this.
        Kind::Enum { .. } if allowed_by(error).len() == 1 => matches!(depth, Some(0 | 1)),
        Kind::Type { .. } | Kind::Enum { .. } | Kind::Not { .. } => depth == Some(0),
        _ => false,
    }
}

fn allowed_by<'e>(error: &'e ValidationError<'_>) -> &'e [Value] {
    match error.kind() {
        Kind::Constant { expected_value } => std::slice::from_ref(expected_value),
        Kind::Enum { options } => options.as_array().map_or(&[], Vec::as_slice),
        _ => &[],
    }
}

fn must_be<'v>(pointer: &str, allowed: impl Iterator<Item = &'v Value>) -> FieldError {
    let allowed: Vec<_> = allowed.take(ERRORS_MAX).map(Value::to_string).collect();
    in_payload(pointer, &format!("must be {}", allowed.join(" or ")))
}
