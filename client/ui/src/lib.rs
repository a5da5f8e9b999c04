//! The web UI: the files in `page`, which run in a browser and use the regular APIs. The store serves them at `/ui`.
#![forbid(unsafe_code)]

const HTML_CONTENT_TYPE: &str = "text/html; charset=utf-8";
const JS_CONTENT_TYPE: &str = "text/javascript; charset=utf-8";
const CSS_CONTENT_TYPE: &str = "text/css; charset=utf-8";
const SVG_CONTENT_TYPE: &str = "image/svg+xml";

/// An embedded static asset.
#[derive(Debug)]
pub struct StaticAsset {
    /// Its path below `/ui/`.
    pub name: &'static str,
    /// Its media type.
    pub kind: &'static str,
    /// Its content.
    pub text: &'static str,
}

macro_rules! files {
    ($($name:literal $kind:ident $(in $folder:literal)?,)*) => {
        [$(StaticAsset { name: $name, kind: $kind, text: include_str!(concat!("../page/", $($folder,)? $name)) }),*]
    };
}

/// The page itself.
pub const INDEX_HTML: StaticAsset = StaticAsset {
    name: "",
    kind: HTML_CONTENT_TYPE,
    text: include_str!("../page/page.html"),
};

/// The page for the holder of a grant, which offers only what that allows. `projects` is empty unless it is limited to
/// some, and has only characters that need no escaping.
#[must_use]
pub fn index_html_for(role: &str, projects: &str) -> String {
    let attributes = format!("data-role=\"{role}\" data-projects=\"{projects}\"");
    INDEX_HTML.text.replacen("data-role=\"\"", &attributes, 1)
}

/// The assets that the UI page loads.
pub const STATIC_ASSETS: &[StaticAsset] = &files! {
    "api.js" JS_CONTENT_TYPE,
    "backups.js" JS_CONTENT_TYPE,
    "banner.js" JS_CONTENT_TYPE,
    "bytes.js" JS_CONTENT_TYPE,
    "catalog.js" JS_CONTENT_TYPE,
    "chart.js" JS_CONTENT_TYPE,
    "charts.js" JS_CONTENT_TYPE,
    "clock.js" JS_CONTENT_TYPE,
    "containers.js" JS_CONTENT_TYPE,
    "copy.js" JS_CONTENT_TYPE,
    "deploys.js" JS_CONTENT_TYPE,
    "dialog.js" JS_CONTENT_TYPE,
    "dom.js" JS_CONTENT_TYPE,
    "editor.js" JS_CONTENT_TYPE,
    "empty.js" JS_CONTENT_TYPE,
    "finder.js" JS_CONTENT_TYPE,
    "follow.js" JS_CONTENT_TYPE,
    "format.js" JS_CONTENT_TYPE,
    "grant.js" JS_CONTENT_TYPE,
    "groups.js" JS_CONTENT_TYPE,
    "help.js" JS_CONTENT_TYPE,
    "hosts.js" JS_CONTENT_TYPE,
    "https.js" JS_CONTENT_TYPE,
    "icon.svg" SVG_CONTENT_TYPE,
    "instance.js" JS_CONTENT_TYPE,
    "keys.js" JS_CONTENT_TYPE,
    "lifetime.js" JS_CONTENT_TYPE,
    "live.js" JS_CONTENT_TYPE,
    "log.js" JS_CONTENT_TYPE,
    "main.js" JS_CONTENT_TYPE,
    "members.js" JS_CONTENT_TYPE,
    "message.js" JS_CONTENT_TYPE,
    "monitor.js" JS_CONTENT_TYPE,
    "names.js" JS_CONTENT_TYPE,
    "network.js" JS_CONTENT_TYPE,
    "new-key.js" JS_CONTENT_TYPE,
    "overview.js" JS_CONTENT_TYPE,
    "panel.js" JS_CONTENT_TYPE,
    "problems.js" JS_CONTENT_TYPE,
    "releases.js" JS_CONTENT_TYPE,
    "route.js" JS_CONTENT_TYPE,
    "stacks.js" JS_CONTENT_TYPE,
    "store-status.js" JS_CONTENT_TYPE,
    "style.css" CSS_CONTENT_TYPE,
    "table.js" JS_CONTENT_TYPE,
    "timeline.js" JS_CONTENT_TYPE,
    "tree.js" JS_CONTENT_TYPE,
    "trouble.js" JS_CONTENT_TYPE,
    "uPlot.iife.min.js" JS_CONTENT_TYPE in "uplot/",
    "uPlot.min.css" CSS_CONTENT_TYPE in "uplot/",
    "unchanged.js" JS_CONTENT_TYPE,
    "usage.js" JS_CONTENT_TYPE,
    "v3-api.js" JS_CONTENT_TYPE,
    "v3-editor.js" JS_CONTENT_TYPE,
    "v3-keys.js" JS_CONTENT_TYPE,
    "v3-value.js" JS_CONTENT_TYPE,
    "value.js" JS_CONTENT_TYPE,
};

#[cfg(test)]
mod tests {
    use super::*;

    fn script_assets() -> impl Iterator<Item = &'static StaticAsset> {
        STATIC_ASSETS.iter().filter(|file| file.kind == JS_CONTENT_TYPE)
    }

    #[test]
    fn all_referenced_assets_are_served() {
        let is_served = |name: &str| STATIC_ASSETS.iter().any(|file| file.name == name);
        let mut imports = 0;
        for file in script_assets() {
            for name in file
                .text
                .split("from './")
                .skip(1)
                .filter_map(|rest| rest.split('\'').next())
            {
                assert!(is_served(name), "{}: {name}", file.name);
                imports += 1;
            }
        }
        assert!(imports > STATIC_ASSETS.len(), "only {imports} imports were found");
        let referenced: Vec<&str> = INDEX_HTML
            .text
            .split("\"ui/")
            .skip(1)
            .filter_map(|rest| rest.split('"').next())
            .collect();
        assert!(
            referenced.len() >= 3 && referenced.iter().all(|name| is_served(name)),
            "{referenced:?}"
        );
    }

    #[test]
    fn the_page_names_the_role_of_a_grant() {
        assert!(
            index_html_for("read-only", "a").contains(r#"<html lang="en" data-role="read-only" data-projects="a">"#)
        );
    }

    #[test]
    fn scripts_avoid_unsafe_dom_apis() {
        let forbidden = [
            "innerHTML",
            "outerHTML",
            "insertAdjacentHTML",
            "document.write",
            "eval(",
            "localStorage",
        ];
        for file in script_assets() {
            let has_header = file.text.starts_with("// ") || file.text.starts_with("/*! ");
            assert!(has_header, "{} has no header comment", file.name);
            for api in forbidden {
                assert!(!file.text.contains(api), "{}: {api}", file.name);
            }
        }
    }

    #[test]
    fn the_page_does_not_recognize_commands_by_their_programs() {
        let script = include_str!("../page/message.js");
        // `berth` and `compose` do occur, since the page completes the one to a command line of the other.
        for name in ["curl", "docker", "eval", "restic", "ssh", "systemctl"] {
            assert!(!script.contains(name), "{name}");
        }
        assert!(include_str!("../page/monitor.js").contains("rememberRemedies(path, response)"));
    }
}
