//! Compiles `proto/dos/v1/*.proto` with the pure-Rust `protox`, so that no `protoc` is needed, and gives the program RocksDB's checksum.

#![expect(
    clippy::disallowed_methods,
    reason = "a build script has no simulation and no crash to survive"
)]

use std::{env, fs, path::PathBuf};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let proto = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?).join("proto");
    println!("cargo:rerun-if-changed={}", proto.display());
    let mut files: Vec<PathBuf> = fs::read_dir(proto.join("dos/v1"))?
        .map(|entry| entry.map(|e| e.path()))
        .collect::<Result<_, _>>()?;
    files.retain(|path| path.extension().is_some_and(|ext| ext == "proto"));
    files.sort();
    let descriptors = protox::compile(&files, [&proto])?;

    let out = PathBuf::from(env::var("OUT_DIR")?);
    let mut config = prost_build::Config::new();
    config.btree_map(["."]); // the same order on every run
    config.bytes(["."]); // payloads are slices of the receive buffer, never copies
    fs::write(
        out.join("dos.v1.bin"),
        prost::Message::encode_to_vec(&descriptors),
    )?;
    tonic_prost_build::configure()
        .build_server(env::var_os("CARGO_FEATURE_SERVER").is_some())
        .build_client(true)
        // The state and the commands need `Eq`, which prost leaves out once there is a list of messages inside.
        .type_attribute(".dos.v1.Lease", "#[derive(Eq)]")
        .type_attribute(".dos.v1.Deploys", "#[derive(Eq)]")
        .type_attribute(".dos.v1.DeployRecord", "#[derive(Eq)]")
        .enum_attribute(".dos.v1.RecordDeploy.step", "#[derive(Eq)]")
        .type_attribute(".dos.v1.ConfirmedCuts", "#[derive(Eq)]")
        .type_attribute(".dos.v1.Dating", "#[derive(Eq)]")
        .type_attribute(".dos.v1.StoredJobLimits", "#[derive(Eq)]")
        .type_attribute(".dos.v1.BaseChoice", "#[derive(Eq)]")
        .enum_attribute(".dos.v1.TendPieces.step", "#[derive(Eq)]")
        .type_attribute(".dos.v1.Timeline", "#[derive(Eq)]")
        .type_attribute(".dos.v1.DiskParts", "#[derive(serde::Serialize)]")
        .type_attribute(".dos.v1.ArchiveUploadStat", "#[derive(serde::Serialize)]")
        .field_attribute(".dos.v1.ArchiveUploadStat.newest_object", "#[serde(skip)]")
        .field_attribute(
            ".dos.v1.ArchiveUploadStat.archived_journal",
            "#[serde(skip)]",
        )
        .compile_fds_with_config(descriptors, config)?;
    #[cfg(feature = "rocksdb")]
    link_checksum();
    Ok(())
}

/// Has the program call `crc32c.c` where RocksDB computes a checksum. Tests and other programs do without: it is only faster.
#[cfg(feature = "rocksdb")]
fn link_checksum() {
    const SOURCE: &str = "src/storage/state/rocks/crc32c.c";
    println!("cargo:rerun-if-changed={SOURCE}");
    if env::var("TARGET").is_ok_and(|target| target == "x86_64-unknown-linux-gnu") {
        println!("cargo:rustc-link-arg-bins=-Wl,--wrap=_ZN7rocksdb6crc32c6ExtendEjPKcm");
        for object in cc::Build::new()
            .file(SOURCE)
            .opt_level(2)
            .compile_intermediates()
        {
            println!("cargo:rustc-link-arg-bins={}", object.display());
        }
    }
}
