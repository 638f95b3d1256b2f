#![no_main]
#![expect(clippy::disallowed_methods, reason = "the macro creates a file")]

libfuzzer_sys::fuzz_target!(|data: &[u8]| dos_cluster_fuzz::archive::check(data));
