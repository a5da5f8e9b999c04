//! The page renders the list of problems and the timeline as they are. The responses come from the test.

use berth_wire::history::{Entry, EntryKind, Gap, Timeline};
use berth_wire::message;
use berth_wire::message::Remedy;
use berth_wire::problems::{Problem, ProblemKind, ProblemList, Severity, Subject, SubjectKind};
use berth_wire::stacks::StackService;
use serde_json::{Value, json};

use crate::UiFixture;
use crate::browser::Browser;
use crate::hosts::MARKUP;

const GENERATED_LISTS: u64 = 40;

/// The page's objects have properties of the last two names.
const SERVICES: [&str; 4] = ["web", MARKUP, "constructor", "__proto__"];

const TEXTS: [&str; 5] = [
    "down: exits with 1",
    MARKUP,
    "<script>window.hasRun = true</script> &amp;",
    "says: `berth leave`",
    "javascript:window.hasRun = true",
];

const KINDS: [ProblemKind; 8] = [
    ProblemKind::HostLost,
    ProblemKind::DiskFull,
    ProblemKind::ServiceDown,
    ProblemKind::CrashLoop,
    ProblemKind::DeployFailed,
    ProblemKind::JobFailed,
    ProblemKind::BackupFailing,
    ProblemKind::Unknown,
];

const SUBJECT_KINDS: [SubjectKind; 9] = [
    SubjectKind::Cluster,
    SubjectKind::Host,
    SubjectKind::Stack,
    SubjectKind::Service,
    SubjectKind::Service,
    SubjectKind::Container,
    SubjectKind::Route,
    SubjectKind::Volume,
    SubjectKind::Unknown,
];

/// The tone, subject, cause, details and commands of each problem in the banner.
const SHOWN_PROBLEMS: &str = "[...document.querySelectorAll('#banner .problem')].map((item) =>
    [item.firstChild.className, ...['.subject', '.cause', '.detail', '.command'].map((css) =>
      [...item.querySelectorAll(css)].map((one) => one.textContent))])";

/// Whether each service, in the order of its name, is red or amber.
const SHOWN_SERVICES: &str = "[...document.querySelectorAll('.stack-services li')].map((item) =>
    [item.firstChild.textContent, /(bad|mild)$/.exec(item.querySelector('.badge').className)?.[0] ?? ''])
    .sort(([one], [other]) => (one < other ? -1 : 1))";

const NOTHING_HAS_RUN: &str = "!window.hasRun && !document.querySelector(
    ':is(#banner, main) :is(img, script, a:not([href^=\"#/\"]))')";

pub(crate) fn the_page_renders_what_the_server_says(fixture: &UiFixture) {
    let browser = &fixture.browser;
    fixture.request("DELETE", "/v2/keys/services?recursive=true", "");
    browser.open(&format!("{}/ui?mocked", fixture.url()));
    browser.wait_text("#banner", "This host is healthy");
    browser.run_script(
        r"const real = fetch;
          window.responses = {};
          window.fetch = async (url, options) => {
            const body = responses[/berth\/hosts\/(\w+)/.exec(url)?.[1]];
            if (body === undefined) return real(url, options);
            return typeof body === 'number' ? new Response('it has failed', { status: body }) : Response.json(body);
          };",
    );
    respond(browser, "stacks", &json!(SERVICES.map(unwell_service)));

    generated_lists_are_shown_exactly(browser);
    no_problems_is_said_only_of_a_whole_and_current_list(browser);
    a_store_without_a_list_is_not_blind(fixture);
    timeline_shows_entries_gaps_and_missing_hosts(browser);
}

/// Sets the body or the error status for a path under `/berth/hosts/`, and makes the page poll.
fn respond(browser: &Browser, path: &str, response: &Value) {
    browser.run_script(&format!(
        "responses.{path} = {response}; document.dispatchEvent(new Event('visibilitychange'))"
    ));
}

fn respond_with_list(browser: &Browser, list: &ProblemList) {
    let summary = json!({"is_current": true, "hosts": [], "problem_list": list});
    respond(browser, "summary", &summary);
}

fn wait_json(browser: &Browser, expression: &str, wanted: &Value) {
    browser.wait(&format!("JSON.stringify({expression}) === JSON.stringify({wanted})"));
}

/// A service that a page with judgements of its own would call down.
fn unwell_service(name: &str) -> StackService {
    StackService {
        id: name.to_owned(),
        name: name.to_owned(),
        desired: 1,
        is_down: true,
        message: "it waits".to_owned(),
        ..StackService::default()
    }
}

fn generate_list(seed: u64) -> ProblemList {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut problems = Vec::new();
    for _ in 0..random.usize(..12) {
        let subject = Subject::new(random.choice(SUBJECT_KINDS).unwrap(), random.choice(SERVICES).unwrap());
        let severity = random.choice([Severity::Warning, Severity::Serious]).unwrap();
        let [cause, detail, argument] = [(); 3].map(|()| random.choice(TEXTS).unwrap());

        let mut problem = Problem::new(random.choice(KINDS).unwrap(), subject, severity, cause);
        problem.since = random.bool().then_some(1_700_000_000);
        problem.details.extend(random.bool().then(|| detail.to_owned()));
        let remedy = Remedy::new("berth why").arg(argument);
        problem.remedies.extend(random.bool().then_some(remedy));
        problems.push(problem);
    }

    problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
    ProblemList {
        problems,
        is_complete: true,
        notes: Vec::new(),
    }
}

fn tone(severity: Severity) -> &'static str {
    match severity {
        Severity::Serious => "bad",
        Severity::Warning => "mild",
    }
}

fn generated_lists_are_shown_exactly(browser: &Browser) {
    let mut names = SERVICES;
    names.sort_unstable();

    for list in (0..GENERATED_LISTS).map(generate_list) {
        respond_with_list(browser, &list);
        let rows = list.problems.iter().map(|problem| {
            let commands = Vec::from_iter(problem.remedies.iter().map(Remedy::command));
            let badge = format!("badge {}", tone(problem.severity));
            json!([
                badge,
                [problem.subject.to_string()],
                [problem.cause],
                problem.details,
                commands
            ])
        });
        wait_json(browser, SHOWN_PROBLEMS, &rows.collect());

        let worst = list.problems.first().map_or("good", |problem| tone(problem.severity));
        browser.wait(&format!("document.querySelector('#banner.is-{worst}')"));

        let services = names.map(|name| {
            let subject = Subject::new(SubjectKind::Service, name);
            let worst = list.problems.iter().find(|problem| problem.subject == subject);
            (name, worst.map_or("", |problem| tone(problem.severity)))
        });
        wait_json(browser, SHOWN_SERVICES, &json!(services));
        browser.wait(NOTHING_HAS_RUN);
    }
}

fn no_problems_is_said_only_of_a_whole_and_current_list(browser: &Browser) {
    let mut list = ProblemList::default();
    respond_with_list(browser, &list);
    browser.wait_text("#banner.is-dim", "Not everything is checked");

    list.is_complete = true;
    let remedy = Remedy::new("berth cluster set --backup-to URL");
    list.notes = vec![message!("backups are off. Set them up: {}", remedy)];
    respond_with_list(browser, &list);
    browser.wait_text("#banner.is-noted strong", "Nothing is failing, but backups are off");
    browser.wait_text("#banner .command", remedy.command());

    let web = Subject::new(SubjectKind::Service, "web");
    list.problems = vec![Problem::new(
        ProblemKind::ServiceDown,
        web,
        Severity::Serious,
        "is down",
    )];
    respond_with_list(browser, &list);
    browser.wait_text("#banner.is-bad[open]", "web is down");

    respond(browser, "summary", &json!(503));
    browser.wait_text("#banner.is-mild", "The problems cannot be read");
    browser.wait("!document.body.textContent.includes('web is down') && !document.querySelector('.badge.bad')");
    browser.wait("document.querySelector('main.stale')");
}

fn a_store_without_a_list_is_not_blind(fixture: &UiFixture) {
    let browser = &fixture.browser;
    respond(browser, "summary", &json!(404));
    let key = "/services/_instances/orders/one";
    fixture.put(key, r#"value={"state":"unhealthy"}"#);
    browser.wait_text("#banner.is-mild", "orders has no healthy instance");
    fixture.request("DELETE", &format!("/v2/keys{key}"), "");
    browser.wait_text("#banner", "This host is healthy");
}

fn timeline_shows_entries_gaps_and_missing_hosts(browser: &Browser) {
    let entry = |time: i64, kind, severity, text: &str| Entry {
        release: None,
        id: time.to_string(),
        time,
        kind,
        subject: Subject::new(SubjectKind::Service, MARKUP),
        text: text.to_owned(),
        problem: None,
        severity,
        details: vec![TEXTS[2].to_owned()],
    };
    let timeline = Timeline {
        entries: vec![
            entry(100, EntryKind::Deploy, None, "release 2"),
            entry(200, EntryKind::ProblemBegan, Some(Severity::Serious), "is down"),
            entry(200_000, EntryKind::ProblemEnded, None, "is back"),
        ],
        is_truncated: true,
        gaps: vec![Gap {
            host: MARKUP.to_owned(),
            from: 300,
            until: 900,
            cause: "its history is damaged".to_owned(),
        }],
        missing_hosts: vec!["c".to_owned()],
    };
    browser.navigate_to("timeline");
    browser.wait_text(".timeline .notice", "This store has no history");
    respond(browser, "history", &json!(timeline));

    let badges = "[...document.querySelectorAll('.timeline .badge')].map((one) => one.className + one.textContent)";
    let newest_first = ["badge dimended", "badge dimgap", "badge badserious", "badge dimdeploy"];
    wait_json(browser, badges, &json!(newest_first));
    browser.wait_text(".gap", &format!("host {MARKUP} remembers nothing of the 10 min"));
    browser.wait_text(".entry .detail", TEXTS[2]);
    browser.wait_text(".omission", "No history from host c");
    browser.wait_text(".omission", "The oldest entries");
    browser.wait(NOTHING_HAS_RUN);

    browser.fill("#search", "release");
    wait_json(browser, badges, &json!(["badge dimgap", "badge dimdeploy"]));

    respond(browser, "history", &json!(503));
    browser.click(".tabs a[href$='7d']");
    browser.wait_text(".timeline .notice", "The history cannot be read");
    wait_json(browser, badges, &json!([]));
}
