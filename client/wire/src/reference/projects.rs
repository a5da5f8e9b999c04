//! The images of a deployer's project, which have names of their own (ADR 58). The project `shop` knows `postgres:17`
//! as `berth.internal/shop/postgres:17`, so whatever it builds or pulls changes no other project's name.

use super::{Reference, ReferenceError};

/// No network resolves this name.
const PROJECT_REGISTRY: &str = "berth.internal";
/// Stands for the colon before a registry's port, which a repository cannot have.
const PORT_SEPARATOR: &str = "__";

impl Reference {
    /// The project whose image this names, if any.
    #[must_use]
    pub fn project(&self) -> Option<&str> {
        let (project, _) = self.repository.split_once('/')?;
        (self.registry == PROJECT_REGISTRY).then_some(project)
    }

    /// The project's own name for this image.
    ///
    /// # Errors
    /// If that is too long, or the project's name cannot be part of an image's.
    pub fn in_project(&self, project: &str) -> Result<Self, ReferenceError> {
        if self.project() == Some(project) {
            return Ok(self.clone());
        }
        let path = self.familiar_name().replace(':', PORT_SEPARATOR).to_ascii_lowercase();
        Self::parse(&format!("{PROJECT_REGISTRY}/{project}/{path}{}", self.version))
    }

    /// The name from which a pull gets this image.
    #[must_use]
    pub fn source(&self) -> Self {
        let path = self.project().and(self.repository.split_once('/'));
        let source = path.and_then(|(_, path)| Self::parse(&format!("{}{}", with_port(path), self.version)).ok());
        source.unwrap_or_else(|| self.clone())
    }
}

fn with_port(path: &str) -> String {
    if let Some((registry, repository)) = path.split_once('/')
        && let Some((host, port)) = registry.rsplit_once(PORT_SEPARATOR)
        && port.parse::<u16>().is_ok()
    {
        return format!("{host}:{port}/{repository}");
    }
    path.to_owned()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests fail by panicking")]
mod tests {
    use super::*;

    #[test]
    fn a_projects_name_leads_back_to_its_source() {
        let digest = format!("@sha256:{}", "a".repeat(64));
        for (name, own) in [
            ("postgres:17", "postgres:17"),
            ("docker.io/library/postgres", "postgres:latest"),
            ("team/a__1:2", "team/a__1:2"),
            ("ghcr.io/team/app:1", "ghcr.io/team/app:1"),
            ("10.0.0.1:5000/app:1", "10.0.0.1__5000/app:1"),
            (&format!("app{digest}"), &format!("app{digest}")),
        ] {
            let name = Reference::parse(name).unwrap();
            let in_project = name.in_project("shop_eu").unwrap();

            assert_eq!(in_project.to_string(), format!("berth.internal/shop_eu/{own}"));
            assert_eq!((name.project(), in_project.project()), (None, Some("shop_eu")));
            assert_eq!(in_project.in_project("shop_eu").unwrap(), in_project);
            assert_eq!(in_project.source(), name);
        }
    }
}
