//! The texts of a schema and of the schemas to which it refers.

use crate::decoded::Format;

/// A schema as a registry stores it.
pub(crate) struct Source {
    pub(crate) format: Format,
    pub(crate) text: String,
    /// All direct and indirect references. Each comes after those that it needs.
    pub(crate) imports: Vec<Import>,
}

/// A schema to which another refers.
pub(crate) struct Import {
    /// For Protobuf, the path in the `import` statement.
    pub(crate) name: String,
    pub(crate) text: String,
}

impl Source {
    pub(crate) fn n_bytes(&self) -> usize {
        self.text.len() + self.imports.iter().map(|import| import.text.len()).sum::<usize>()
    }
}
