//! The kubelet's calls: checks what they ask for, and answers with the codes of the CSI specification.

use std::{
    path::{Component, Path, PathBuf},
    sync::Arc,
};

use dos_cluster::domain::WorkerRef;
use tonic::{
    Request, Response, Status,
    transport::{Server, server::Router},
};

use super::{
    Node,
    publish::{Target, blocking, local},
};
use crate::{DRIVER, volume::Volume};
use csi::{
    Empty,
    capability::{AccessType, Mode},
    node_capabilities::{self, Type},
    volume_stats::{Unit, Usage},
};

#[expect(clippy::too_many_lines, reason = "generated")]
mod csi {
    tonic::include_proto!("csi.v1");
}

#[expect(clippy::too_many_lines, reason = "generated")]
mod registration {
    tonic::include_proto!("pluginregistration");
}

/// The kubelet adds this to the context of a volume, because the CSIDriver has `podInfoOnMount`.
const POD_NAMESPACE: &str = "csi.storage.k8s.io/pod.namespace";

type Answer<T> = Result<Response<T>, Status>;

#[derive(Clone)]
struct Services(Arc<Node>);

pub(super) fn router(node: &Arc<Node>) -> Router {
    let services = Services(node.clone());
    Server::builder()
        .add_service(registration::registration_server::RegistrationServer::new(
            services.clone(),
        ))
        .add_service(csi::identity_server::IdentityServer::new(services.clone()))
        .add_service(csi::node_server::NodeServer::new(services))
}

#[tonic::async_trait]
impl registration::registration_server::Registration for Services {
    async fn get_info(&self, _: Request<registration::Empty>) -> Answer<registration::Info> {
        Ok(Response::new(registration::Info {
            r#type: "CSIPlugin".into(),
            name: DRIVER.into(),
            // Empty: this socket.
            endpoint: String::new(),
            supported_versions: vec!["1.0.0".into()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<registration::Outcome>,
    ) -> Answer<registration::Empty> {
        match request.into_inner() {
            outcome if outcome.plugin_registered => {
                tracing::info!("the kubelet has registered the driver")
            }
            outcome => tracing::error!(
                error = outcome.error,
                "the kubelet has not registered the driver, and will try again"
            ),
        }
        Ok(Response::new(registration::Empty {}))
    }
}

#[tonic::async_trait]
impl csi::identity_server::Identity for Services {
    async fn get_plugin_info(&self, _: Request<Empty>) -> Answer<csi::PluginInfo> {
        Ok(Response::new(csi::PluginInfo {
            name: DRIVER.into(),
            vendor_version: env!("CARGO_PKG_VERSION").into(),
        }))
    }

    async fn get_plugin_capabilities(&self, _: Request<Empty>) -> Answer<Empty> {
        Ok(Response::new(Empty {}))
    }

    async fn probe(&self, _: Request<Empty>) -> Answer<Empty> {
        Ok(Response::new(Empty {}))
    }
}

#[tonic::async_trait]
impl csi::node_server::Node for Services {
    async fn node_publish_volume(&self, request: Request<csi::Publish>) -> Answer<Empty> {
        let request = request.into_inner();
        let target = target(&request, &self.0.options.kubelet_dir)?;
        let worker = worker(&request.volume_id)?;
        let Some(found) = self.0.persistent_volume(&worker) else {
            return Err(Status::not_found(format!(
                "no PersistentVolume has the handle {worker}"
            )));
        };
        let volume = Volume::try_from(&*found).map_err(|why| {
            Status::invalid_argument(format!("the PersistentVolume is wrong: {why:#}"))
        })?;
        if request
            .volume_context
            .get(POD_NAMESPACE)
            .map(String::as_str)
            != Some(worker.job.as_str())
        {
            return Err(Status::permission_denied(format!(
                "only pods in the namespace {} may mount {worker}; to use its files elsewhere, copy them into a claim there",
                worker.job
            )));
        }
        self.0.publish(&volume, &target).await?;
        Ok(Response::new(Empty {}))
    }

    async fn node_unpublish_volume(&self, request: Request<csi::VolumeAt>) -> Answer<Empty> {
        let request = request.into_inner();
        let path = path(&request.path, &self.0.options.kubelet_dir)?;
        self.0
            .unpublish(&worker(&request.volume_id)?, &path)
            .await?;
        Ok(Response::new(Empty {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<csi::VolumeAt>,
    ) -> Answer<csi::VolumeStats> {
        let request = request.into_inner();
        let (path, worker) = (
            PathBuf::from(required("volume_path", &request.path)?),
            worker(&request.volume_id)?,
        );
        if !self
            .0
            .published(&worker)
            .map_err(local)?
            .iter()
            .any(|it| it.point == path)
        {
            return Err(Status::not_found(format!(
                "{worker} is not mounted at {}",
                path.display()
            )));
        }
        let space = blocking(move || Ok(rustix::fs::statvfs(path)?))
            .await
            .map_err(local)?;
        let bytes = |blocks: u64| {
            blocks
                .saturating_mul(space.f_frsize)
                .try_into()
                .unwrap_or(i64::MAX)
        };
        let usage = Usage {
            available: bytes(space.f_bavail),
            total: bytes(space.f_blocks),
            used: bytes(space.f_blocks.saturating_sub(space.f_bfree)),
            unit: Unit::Bytes.into(),
        };
        Ok(Response::new(csi::VolumeStats { usage: vec![usage] }))
    }

    async fn node_get_capabilities(&self, _: Request<Empty>) -> Answer<csi::NodeCapabilities> {
        let entry = |it: Type| node_capabilities::Entry {
            rpc: Some(node_capabilities::Rpc { r#type: it.into() }),
        };
        let capabilities = [Type::GetVolumeStats, Type::SingleNodeMultiWriter]
            .map(entry)
            .into();
        Ok(Response::new(csi::NodeCapabilities { capabilities }))
    }

    async fn node_get_info(&self, _: Request<Empty>) -> Answer<csi::NodeInfo> {
        Ok(Response::new(csi::NodeInfo {
            node_id: self.0.options.name.clone(),
        }))
    }
}

fn required<'a>(field: &str, text: &'a str) -> Result<&'a str, Status> {
    Some(text)
        .filter(|it| !it.is_empty())
        .ok_or_else(|| Status::invalid_argument(format!("{field} is missing")))
}

/// The names become directories, and are read back from the mount table, so only those that Kubernetes allows for objects are taken.
fn worker(volume_id: &str) -> Result<WorkerRef, Status> {
    let is_plain = |name: &str| {
        !name.starts_with('.')
            && name
                .chars()
                .all(|it| it.is_ascii_alphanumeric() || "-.".contains(it))
    };
    let worker = required("volume_id", volume_id)?
        .parse()
        .ok()
        .filter(|_| volume_id.split('/').all(is_plain));
    worker.ok_or_else(|| Status::not_found(format!("there is no volume {volume_id:?}: a volumeHandle is NAMESPACE/WORKER, in letters, digits, `-` and `.`")))
}

fn path(text: &str, kubelet_dir: &Path) -> Result<PathBuf, Status> {
    let path = Path::new(required("target_path", text)?);
    if !path.starts_with(kubelet_dir) || path.components().any(|it| it == Component::ParentDir) {
        return Err(Status::invalid_argument(format!(
            "{text} is not in {}; set the driver's --kubelet-dir",
            kubelet_dir.display()
        )));
    }
    Ok(path.into())
}

fn target(request: &csi::Publish, kubelet_dir: &Path) -> Result<Target, Status> {
    let path = path(&request.target_path, kubelet_dir)?;
    let Some(csi::Capability {
        access_type: Some(access),
        access_mode: Some(mode),
    }) = &request.volume_capability
    else {
        return Err(Status::invalid_argument("volume_capability is missing"));
    };
    let exceeds = |why: &str| Err(Status::failed_precondition(why));
    match (access, mode.mode()) {
        (AccessType::Block(_), _) => {
            exceeds("block devices are not supported; use the volumeMode Filesystem")
        }
        (AccessType::Mount(mount), _)
            if !mount.fs_type.is_empty() || !mount.mount_flags.is_empty() =>
        {
            exceeds(
                "file system types and mount options are not supported; remove fsType and mountOptions",
            )
        }
        (_, Mode::Unknown) => Err(Status::invalid_argument("the access mode is unknown")),
        (
            _,
            Mode::MultiNodeReaderOnly | Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter,
        ) => exceeds("a volume is mounted on one node at a time; use ReadWriteOnce"),
        (_, mode) => Ok(Target {
            path,
            is_read_only: request.readonly || mode == Mode::SingleNodeReaderOnly,
            is_exclusive: mode != Mode::SingleNodeMultiWriter,
        }),
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn a_request_that_cannot_be_met_gets_the_code_of_the_specification() {
        let code = |path: &str, access_type, mode: Mode| {
            let access_mode = Some(csi::capability::Access { mode: mode.into() });
            let volume_capability = Some(csi::Capability {
                access_type,
                access_mode,
            });
            let request = csi::Publish {
                target_path: path.into(),
                volume_capability,
                ..Default::default()
            };
            target(&request, Path::new("/k")).err().map(|it| it.code())
        };
        let (mount, one) = (
            || Some(AccessType::Mount(Default::default())),
            Mode::SingleNodeWriter,
        );
        assert_eq!(code("/k/a", mount(), one), None);
        for path in ["", "/etc", "/k/../etc"] {
            assert_eq!(
                code(path, mount(), one),
                Some(Code::InvalidArgument),
                "{path}"
            );
        }
        assert_eq!(code("/k/a", None, one), Some(Code::InvalidArgument));
        assert_eq!(
            code("/k/a", Some(AccessType::Block(Empty {})), one),
            Some(Code::FailedPrecondition)
        );
        assert_eq!(
            code("/k/a", mount(), Mode::MultiNodeMultiWriter),
            Some(Code::FailedPrecondition)
        );
    }

    #[test]
    fn a_volume_id_leads_to_no_other_directory() {
        assert!(worker("shop/data-db-0-1a2b3c4d").is_ok());
        assert_eq!(
            worker("").err().map(|it| it.code()),
            Some(Code::InvalidArgument)
        );
        for id in ["shop", "../db", "shop/..", "shop/a/b", "shop/a b", "/db"] {
            assert_eq!(
                worker(id).err().map(|it| it.code()),
                Some(Code::NotFound),
                "{id}"
            );
        }
    }
}
