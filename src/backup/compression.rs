//! zstd, with a bound on what is unpacked. The fuzzer compiles this file by itself.

const LEVEL: i32 = 3;

pub(crate) fn compress(data: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(data, LEVEL).expect("the buffer has zstd's own bound")
}

/// `None` unless this is a frame that states a length of at most `bytes_max`, and has it.
pub(crate) fn decompress(frame: &[u8], bytes_max: u64) -> Option<Vec<u8>> {
    let bytes = zstd::zstd_safe::get_frame_content_size(frame)
        .ok()?
        .filter(|it| *it <= bytes_max)?;
    zstd::bulk::decompress(frame, bytes.try_into().ok()?).ok()
}
