//! Checks the containers, networks, volumes and images that a deployer makes outside a deploy.

use berth_cluster_model::deployers::{Deployer, check_privileges};
use berth_wire::docker::container_files::{self, RequestedFiles};
use berth_wire::docker::{CreateRequest, NetworkCreate, VolumeCreate};
use berth_wire::grants::PROJECTS_PARAMETER;
use berth_wire::network::owner::project_of;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{Gate, GateResult, Verdict, forbidden};
use crate::error::ClusterError;
use crate::router::request_head::RequestHead;
use crate::transport::http::url_encode;

/// The parameters of a build that pass as they are. Those that are neither here nor checked are dropped.
const BUILD_PARAMETERS: [&str; 21] = [
    "buildargs",
    "cpuperiod",
    "cpuquota",
    "cpusetcpus",
    "cpusetmems",
    "cpushares",
    "dockerfile",
    "extrahosts",
    "labels",
    "memory",
    "memswap",
    "networkmode",
    "nocache",
    "platform",
    "pull",
    "q",
    "shmsize",
    "squash",
    "target",
    "ulimits",
    PROJECTS_PARAMETER,
];

pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ClusterError> {
    serde_json::from_slice(body).map_err(|error| ClusterError::bad_request(format!("invalid request body: {error}")))
}

/// What a create request has beside Docker's fields.
#[derive(Deserialize)]
struct WithFiles {
    #[serde(default, rename = "BerthFiles")]
    files: Vec<RequestedFiles>,
}

impl Gate<'_> {
    pub(super) async fn create(&self, head: &mut RequestHead) -> GateResult {
        match self.segments {
            ["containers", _] => self.create_container(head).await?,
            ["networks", _] => self.create_network(head)?,
            ["volumes", _] => self.create_volume(head).await?,
            ["images", "create"] => self.pull(head)?,
            ["build"] => self.build(head)?,
            // The engine keeps a load and a login within the projects.
            _ => {}
        }
        Ok(Verdict::Pass)
    }

    /// The project that the labels of a new object record.
    fn project_in(&self, labels: &std::collections::BTreeMap<String, String>) -> Result<String, ClusterError> {
        let Some(project) = project_of(labels) else {
            let cause = "a deployer makes only the objects of a Compose project, as `berth compose` does";
            return Err(forbidden(self.person, cause));
        };
        self.require_project(project).map(|()| project.to_owned())
    }

    async fn create_container(&self, head: &mut RequestHead) -> Result<(), ClusterError> {
        let mut request: CreateRequest = parse(&self.body)?;
        // The parser's error could quote a secret.
        let WithFiles { files } = parse(&self.body).map_err(|_| ClusterError::bad_request("invalid BerthFiles"))?;
        let project = self.project_in(&request.config.labels)?;
        let name = head.parameter("name").unwrap_or_default();
        let object = format!("container {name}");

        let volumes = self.router.volumes_of_all_hosts(None).await;
        let deployer = Deployer {
            volumes: &volumes,
            ..self.deployer(&project)
        };
        let admitted = deployer.admit_one_off(name.trim_start_matches('/'), &mut request, &files);
        admitted.map_err(|refusal| refusal.of(&object))?;

        request.config.image = self.require_image(&object, "image", &request.config.image).await?;
        for mount in request
            .host_config
            .mounts
            .iter_mut()
            .flatten()
            .filter(|one| one.is_image())
        {
            mount.source = self.require_image(&object, "volumes", &mount.source).await?;
        }

        let mut body = json!(request);
        if !files.is_empty() {
            body[container_files::FIELD] = json!(files);
        }
        head.target = head.with_parameter("name", &name);
        head.replace_body(body.to_string().as_bytes());
        Ok(())
    }

    fn create_network(&self, head: &mut RequestHead) -> Result<(), ClusterError> {
        let mut network: NetworkCreate = parse(&self.body)?;
        let project = self.project_in(&network.labels)?;
        let admitted = self.deployer(&project).admit_network(&mut network);
        admitted.map_err(|refusal| refusal.of(&format!("network {}", network.name)))?;

        head.replace_body(json!(network).to_string().as_bytes());
        Ok(())
    }

    async fn create_volume(&self, head: &mut RequestHead) -> Result<(), ClusterError> {
        let mut volume: VolumeCreate = parse(&self.body)?;
        let project = self.project_in(&volume.labels)?;
        let volumes = self.router.volumes_of_all_hosts(Some(&volume.name)).await;
        let deployer = Deployer {
            volumes: &volumes,
            ..self.deployer(&project)
        };
        let admitted = deployer.admit_volume(&mut volume);
        admitted.map_err(|refusal| refusal.of(&format!("volume {}", volume.name)))?;

        head.replace_body(json!(volume).to_string().as_bytes());
        Ok(())
    }

    fn pull(&self, head: &mut RequestHead) -> Result<(), ClusterError> {
        let [name, version, source, platform] =
            ["fromImage", "tag", "fromSrc", "platform"].map(|name| head.parameter(name).unwrap_or_default());
        if !source.is_empty() {
            return Err(forbidden(
                self.person,
                "a deployer builds, pulls and loads images, but imports none",
            ));
        }

        let own = self.new_name(&match version.as_str() {
            "" => name,
            digest if digest.starts_with("sha256:") => format!("{name}@{digest}"),
            tag => format!("{name}:{tag}"),
        })?;
        let [name, version, platform] = [&own.name(), own.tag_or_digest(), &platform].map(url_encode);
        head.target = format!("/images/create?fromImage={name}&tag={version}&platform={platform}");
        Ok(())
    }

    fn build(&self, head: &mut RequestHead) -> Result<(), ClusterError> {
        let parameter = |name: &str| head.parameter(name).unwrap_or_default();
        if parameter("version") == "2" || !parameter("remote").is_empty() {
            let cause = "a deployer's build sends its files as an archive. Set DOCKER_BUILDKIT=0, or build with berth";
            return Err(forbidden(self.person, cause));
        }

        let mut step = CreateRequest::default();
        step.host_config.cgroup_parent = parameter("cgroupparent");
        step.host_config.ulimits = berth_wire::json::from_str(&parameter("ulimits")).unwrap_or_default();
        if !matches!(parameter("networkmode").as_str(), "" | "default" | "none") {
            "host".clone_into(&mut step.host_config.network_mode);
        }
        check_privileges(&step).map_err(|refusal| refusal.of("build"))?;

        let names = head.parameters("t").filter(|name| !name.is_empty());
        let names: Vec<_> = names.map(|name| self.new_name(&name)).collect::<Result<_, _>>()?;
        let Some(project) = names.first().and_then(|name| name.project()).or(self.projects().only()) else {
            return Err(forbidden(self.person, "a build needs a tag that names its project"));
        };

        let mut pairs = vec![format!("berth-project={project}")];
        pairs.extend(names.iter().map(|name| format!("t={}", url_encode(&name.to_string()))));
        for name in BUILD_PARAMETERS {
            // Only `extrahosts` may be repeated. Of any other, the one that was checked passes.
            let values = head
                .parameters(name)
                .take(if name == "extrahosts" { usize::MAX } else { 1 });
            pairs.extend(values.map(|value| format!("{name}={}", url_encode(&value))));
        }
        head.target = format!("/build?{}", pairs.join("&"));
        Ok(())
    }
}
