//! Finds the message of a file that a record names by its position.
//!
//! ```text
//! | number of indexes | index among the messages of the file | index among its nested messages | …
//! ```
//!
//! All are zigzag varints. No indexes stand for the first message.

use prost_reflect::{FileDescriptor, MessageDescriptor};

use crate::cursor::Cursor;
use crate::decoded::MessageIndexes;
use crate::fault::Fault;

/// The deepest nesting of declarations that `protoc` accepts.
const INDEXES_MAX: usize = 32;

pub(super) fn read(
    cursor: &mut Cursor<'_>,
    file: &FileDescriptor,
    counting: MessageIndexes,
) -> Result<MessageDescriptor, Fault> {
    let n_indexes = cursor.size()?;
    if n_indexes > INDEXES_MAX {
        return Err(Fault::new(format!("its {n_indexes} message indexes exceed {INDEXES_MAX}")));
    }
    let indexes = (0..n_indexes).map(|_| cursor.size()).collect::<Result<Vec<_>, _>>()?;

    let with_entries = find(file, &indexes, |_| true).filter(|found| !found.is_map_entry());
    let without_entries = find(file, &indexes, |nested| !nested.is_map_entry());
    let found = match counting {
        MessageIndexes::WithMapEntries => with_entries,
        MessageIndexes::WithoutMapEntries => without_entries,
        MessageIndexes::Unknown if with_entries == without_entries => with_entries,
        MessageIndexes::Unknown => {
            return Err(Fault::new(format!(
                "its message indexes {indexes:?} name {} if map entries count, as in Python, and {} if \
                 they do not, as in JavaScript; set `protobuf_indexes` to match the producers",
                name(with_entries.as_ref()),
                name(without_entries.as_ref()),
            )));
        }
    };
    found.ok_or_else(|| Fault::new(format!("its message indexes {indexes:?} name no message")))
}

fn find(
    file: &FileDescriptor,
    indexes: &[usize],
    is_counted: fn(&MessageDescriptor) -> bool,
) -> Option<MessageDescriptor> {
    let (&first, nested) = indexes.split_first().unwrap_or((&0, &[]));
    let mut message = file.messages().nth(first)?;
    for &index in nested {
        let child = message.child_messages().filter(is_counted).nth(index)?;
        message = child;
    }
    Some(message)
}

fn name(message: Option<&MessageDescriptor>) -> &str {
    message.map_or("no message", MessageDescriptor::full_name)
}
