//! Compression of stored responses: the original length as a big-endian `u32`, then a zlib stream.

use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

const MIN_BYTES: usize = 1025;
/// Fits the largest response that any configuration allows. It does not follow the configured
/// limits, because lowering them must not make stored data unreadable.
const MAX_BYTES: usize = 68 * 1024 * 1024;
/// Above this size, the default level would take over about a millisecond.
const LARGE_BYTES: usize = 32 * 1024;

/// Returns `None` if `plain` is small, or if compression saves less than an eighth.
pub(super) fn compress(plain: &[u8]) -> Option<Vec<u8>> {
    let length = plain.len();
    let level = match length {
        MIN_BYTES..LARGE_BYTES => Compression::default(),
        LARGE_BYTES..=MAX_BYTES => Compression::fast(),
        _ => return None,
    };
    // Neither `compress_vec` nor `decompress_vec` grows its output beyond the capacity.
    let mut packed = Vec::with_capacity(length - length / 8);
    packed.extend(u32::try_from(length).ok()?.to_be_bytes());
    let run = || Compress::new(level, true).compress_vec(plain, &mut packed, FlushCompress::Finish);
    (offload_if_large(length, run).ok()? == Status::StreamEnd).then_some(packed)
}

/// Returns `None` if `packed` is corrupt or too large.
pub(super) fn decompress(packed: &[u8]) -> Option<Vec<u8>> {
    let (length, stream) = packed.split_first_chunk()?;
    let length = u32::from_be_bytes(*length) as usize;
    let mut plain = (length <= MAX_BYTES).then(|| Vec::with_capacity(length))?;
    let run = || Decompress::new(true).decompress_vec(stream, &mut plain, FlushDecompress::Finish);
    let status = offload_if_large(length, run).ok()?;
    (status == Status::StreamEnd && plain.len() == length).then_some(plain)
}

/// Moves the worker's other tasks to another thread during long work. If too many threads are busy
/// already, the worker blocks instead, which bounds the buffers that the memory limit does not count.
fn offload_if_large<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    static THREADS: Semaphore = Semaphore::const_new(8);
    if bytes >= LARGE_BYTES
        && Handle::try_current().is_ok_and(|h| h.runtime_flavor() == RuntimeFlavor::MultiThread)
        && let Ok(_permit) = THREADS.try_acquire()
    {
        return tokio::task::block_in_place(work);
    }
    work()
}
