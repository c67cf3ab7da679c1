//! Names the wrong fields of a refused payload, within a bound on memory.
//!
//! The validator keeps all errors until it returns. So the [meter](crate::validate::meter) counts them as they are made, and
//! stops it if they are too many. The search is then repeated for only the first error.

use jsonschema::Validator;
use jsonschema::json::{Array, JsonTextNode, Node, Object};
use tidings_api::FieldError;

use crate::validate::complexity::Complexity;
use crate::validate::field_errors::{field_errors, in_payload};
use crate::validate::meter::{self, ErrorCapacity};
use crate::validate::metered_json::{Metered, MeteredJson};

/// The memory of the errors after which the validator is stopped.
const ERRORS_BYTES_MAX: usize = 16 << 20;
/// The memory of the errors that it may be able to add before it returns.
const LATE_ERRORS_BYTES_MAX: usize = 64 << 20;
/// The memory of an error without its pointer, and without the parts of the schema and the payload that it quotes.
const ERROR_BYTES: usize = 512;
/// Levels of a payload whose errors against a recursive schema are listed. Each of them takes stack.
const LEVELS_MAX: usize = 32;
/// The longest step of a pointer into an array.
const INDEX_BYTES: usize = 8;

const TOO_LARGE: &str = "does not match, and is too large to name the wrong fields";

pub(crate) fn explain(
    validator: &Validator<MeteredJson>,
    complexity: Complexity,
    payload: JsonTextNode<'_>,
) -> Vec<FieldError> {
    let Some(capacity) = meter::allow_slow_work().then(|| capacity(complexity, payload)).flatten()
    else {
        return vec![in_payload("", TOO_LARGE)];
    };
    if let Ok(all) = meter::limit_errors(capacity, || validator.iter_errors(Metered(payload))) {
        return field_errors(all);
    }
    match meter::limit_errors(capacity, || validator.validate(Metered(payload)).err()) {
        Ok(first) => field_errors(first.into_iter()),
        // The first error is a union with the errors of all its branches. It was found before they were made.
        Err(union) => {
            union.iter().map(|it| in_payload(it.instance_path().as_str(), TOO_LARGE)).collect()
        }
    }
}

/// The memory that the errors of a payload may take before the validator is stopped. `None` if a stop would come too
/// late: the validator still applies each subschema to the values that it has entered.
fn capacity(complexity: Complexity, payload: JsonTextNode<'_>) -> Option<ErrorCapacity> {
    let Complexity { n_subschemas, n_required, n_quoted_bytes, is_recursive } = complexity;
    let Depth { n_levels, n_pointer_bytes } = Depth::of(payload);
    let n_bytes_each = ERROR_BYTES + n_pointer_bytes + n_quoted_bytes;
    let n_recursions = if is_recursive { n_levels } else { 0 };
    let n_late_errors = (n_subschemas + n_required).saturating_mul(1 + n_recursions);
    (n_recursions <= LEVELS_MAX && n_late_errors <= LATE_ERRORS_BYTES_MAX / n_bytes_each)
        .then_some(ErrorCapacity { n_bytes_left: ERRORS_BYTES_MAX, n_bytes_each })
}

/// The most steps, and the most bytes, of any JSON Pointer into a value.
#[derive(Default)]
struct Depth {
    n_levels: usize,
    n_pointer_bytes: usize,
}

impl Depth {
    fn of(value: JsonTextNode<'_>) -> Self {
        let mut depth = Self::default();
        if let Some(object) = value.as_object() {
            object.members().for_each(|(name, member)| depth.include(1 + name.len(), member));
        } else if let Some(array) = value.as_array() {
            array.elements().for_each(|item| depth.include(INDEX_BYTES, item));
        }
        depth
    }

    fn include(&mut self, n_step_bytes: usize, inner: JsonTextNode<'_>) {
        let inner = Self::of(inner);
        self.n_levels = self.n_levels.max(1 + inner.n_levels);
        self.n_pointer_bytes = self.n_pointer_bytes.max(n_step_bytes + inner.n_pointer_bytes);
    }
}
