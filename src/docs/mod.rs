//! The manual, one topic a page. Links between the pages, and to source files, are those of the repository.

#[doc = include_str!("tutorial.md")]
pub mod tutorial {}

#[doc = include_str!("concepts.md")]
pub mod concepts {}

#[doc = include_str!("cluster.md")]
pub mod cluster {}

#[doc = include_str!("run.md")]
pub mod run {}

#[doc = include_str!("clients.md")]
pub mod clients {}

#[doc = include_str!("recipes.md")]
pub mod recipes {}

#[doc = include_str!("workers.md")]
pub mod workers {}

#[doc = include_str!("grpc.md")]
pub mod grpc {}

#[doc = include_str!("recovery_line.md")]
pub mod recovery_line {}

#[doc = include_str!("mirrors_and_endpoints.md")]
pub mod mirrors_and_endpoints {}

#[doc = include_str!("wallaroo.md")]
pub mod wallaroo {}

#[doc = include_str!("troubleshooting.md")]
pub mod troubleshooting {}

#[doc = include_str!("cluster_rollback.md")]
pub mod cluster_rollback {}

#[doc = include_str!("security.md")]
pub mod security {}

#[doc = include_str!("monitoring.md")]
pub mod monitoring {}

#[doc = include_str!("backups.md")]
pub mod backups {}

#[doc = include_str!("upgrading.md")]
pub mod upgrading {}

#[doc = include_str!("kubernetes.md")]
pub mod kubernetes {}

#[doc = include_str!("kubernetes_volumes.md")]
pub mod kubernetes_volumes {}

#[doc = include_str!("run_hosts.md")]
pub mod run_hosts {}

#[doc = include_str!("history.md")]
pub mod history {}

#[doc = include_str!("commands.md")]
pub mod commands {}

#[doc = include_str!("configuration.md")]
pub mod configuration {}

#[doc = include_str!("guarantees.md")]
pub mod guarantees {}

#[doc = include_str!("performance.md")]
pub mod performance {}

#[doc = include_str!("limits.md")]
pub mod limits {}

#[doc = include_str!("disk_format.md")]
pub mod disk_format {}

#[doc = include_str!("run_reference.md")]
pub mod run_reference {}

#[doc = include_str!("backups_reference.md")]
pub mod backups_reference {}

#[doc = include_str!("history_reference.md")]
pub mod history_reference {}
