//! Chooses the problems that concern the name given to `berth why`. No I/O.

use std::collections::BTreeSet;

use berth_wire::message::Remedy;
use berth_wire::problems::{Problem, ProblemKind, Subject, SubjectKind};

use super::explain::MIN_ID_PREFIX_LEN;
use crate::commands::problems::is_workload_named;

/// What a name stands for.
#[derive(Debug, Default)]
pub(crate) struct Meaning<'a> {
    pub(crate) name: &'a str,
    /// The full names of the services that have this name, or a task that has it.
    pub(crate) services: BTreeSet<&'a str>,
    /// The HTTPS routes of those services.
    pub(crate) routes: Vec<&'a str>,
    /// The short IDs of the containers that have this name, or are registered under it.
    pub(crate) container_ids: Vec<&'a str>,
}

impl Meaning<'_> {
    /// Those of `problems` that are about what the name stands for, or make it suffer.
    pub(crate) fn select(&self, problems: &[Problem]) -> Vec<Problem> {
        let is_selected = |problem: &&Problem| {
            // Every host's proxy serves every route.
            let is_proxy = problem.kind == ProblemKind::HttpsWarning && problem.subject.kind == SubjectKind::Host;
            problem.concerns(|subject| self.includes(subject)) || is_proxy && !self.routes.is_empty()
        };
        let selected = problems.iter().filter(is_selected);
        selected.map(|problem| self.without_own_command(problem)).collect()
    }

    /// Drops the advice to run `berth why` for this name, in full or as in its Compose file.
    fn without_own_command(&self, problem: &Problem) -> Problem {
        let subjects = problem.affected.iter().chain([&problem.subject]);
        let named = subjects.filter(|subject| is_workload_named(subject, self.name));
        let names = named.map(|subject| subject.name.as_str()).chain([self.name]);
        let own_commands = Vec::from_iter(names.map(|name| Remedy::new("berth why").arg(name)));

        let mut problem = problem.clone();
        problem.remedies.retain(|remedy| !own_commands.contains(remedy));
        problem
    }

    fn includes(&self, subject: &Subject) -> bool {
        let has_name = subject.name == self.name || subject.stack.as_deref() == Some(self.name);
        if has_name && !self.name.is_empty() {
            return true;
        }

        match subject.kind {
            SubjectKind::Service if !self.services.is_empty() => self.services.contains(subject.name.as_str()),
            SubjectKind::Route => self.routes.contains(&subject.name.as_str()),
            SubjectKind::Container if self.has_container(subject.id.as_deref().unwrap_or_default()) => true,
            SubjectKind::Service | SubjectKind::Container => is_workload_named(subject, self.name),
            SubjectKind::Cluster
            | SubjectKind::Host
            | SubjectKind::Stack
            | SubjectKind::Volume
            | SubjectKind::Unknown => false,
        }
    }

    fn has_container(&self, id: &str) -> bool {
        let is_same = |short_id: &&str| short_id.len() >= MIN_ID_PREFIX_LEN && id.starts_with(short_id);
        self.container_ids.iter().any(is_same)
    }
}

#[cfg(test)]
mod tests {
    use berth_wire::problems::Severity;

    use super::*;

    #[test]
    fn why_does_not_advise_itself() {
        let subject = Subject {
            stack: Some("shop".to_owned()),
            ..Subject::new(SubjectKind::Service, "shop_web")
        };
        let remedies = [Remedy::new("berth why").arg("shop_web"), Remedy::new("berth hosts")];
        let problems = [Problem {
            remedies: remedies.to_vec(),
            ..Problem::new(ProblemKind::ServiceDown, subject, Severity::Serious, "")
        }];
        for (name, expected) in [
            ("shop_web", &remedies[1..]),
            ("web", &remedies[1..]),
            ("shop", &remedies[..]),
        ] {
            let meaning = Meaning {
                name,
                ..Meaning::default()
            };
            assert_eq!(meaning.select(&problems)[0].remedies, expected, "{name}");
        }
    }

    #[test]
    fn a_name_includes_its_routes_their_proxies_and_its_registered_containers() {
        let problem = |kind, subject_kind, name: &str| {
            let subject = Subject {
                id: Some(format!("{name}-0123456789")),
                stack: name.split_once('_').map(|(stack, _)| stack.to_owned()),
                ..Subject::new(subject_kind, name)
            };
            Problem::new(kind, subject, Severity::Warning, "")
        };
        let problems = [
            problem(ProblemKind::CrashLoop, SubjectKind::Service, "web"),
            problem(ProblemKind::CrashLoop, SubjectKind::Service, "shop_web"),
            problem(ProblemKind::RouteDown, SubjectKind::Route, "a.example"),
            problem(ProblemKind::RouteDown, SubjectKind::Route, "b.example"),
            problem(ProblemKind::HttpsWarning, SubjectKind::Host, "c"),
            problem(ProblemKind::DiskFull, SubjectKind::Host, "d"),
            problem(ProblemKind::OutOfMemory, SubjectKind::Container, "old"),
            problem(ProblemKind::StoreFull, SubjectKind::Cluster, ""),
        ];
        let names =
            |meaning: Meaning<'_>| Vec::from_iter(meaning.select(&problems).into_iter().map(|one| one.subject.name));

        let web = Meaning {
            name: "web",
            services: ["web"].into(),
            routes: vec!["a.example"],
            container_ids: vec!["old-01", ""],
        };
        assert_eq!(names(web), ["web", "a.example", "c", "old"]);
        let stack = Meaning {
            name: "shop",
            ..Meaning::default()
        };
        assert_eq!(names(stack), ["shop_web"]);
        assert!(names(Meaning::default()).is_empty());
    }
}
