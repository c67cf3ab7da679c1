//! The compression of a batch, which the driver of a process runs outside of a turn.

use bytes::Bytes;
use tidings_types::id::TopicId;
use tidings_types::layout::records::RecordsBuilder;

/// The events of a large batch. The batch keeps its place in the producer meanwhile, so jobs may end in any order.
#[derive(Debug)]
pub struct CompressionJob {
    pub(crate) id: u64,
    pub(crate) topic: TopicId,
    pub(crate) builder: RecordsBuilder,
}

/// The result of a [`CompressionJob`].
#[derive(Debug)]
pub struct CompressedBatch {
    pub(crate) id: u64,
    /// A records section without a producer.
    pub(crate) section: Bytes,
}

impl CompressionJob {
    /// Computes the checksum, and compresses the events if that pays. It does no I/O.
    pub fn run(self) -> CompressedBatch {
        CompressedBatch { id: self.id, section: self.builder.finish_compressed(self.topic) }
    }
}
