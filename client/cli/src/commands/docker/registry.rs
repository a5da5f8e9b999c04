//! pull, push, search, login, logout, save, load and history; messages match docker's.

use std::io::IsTerminal as _;
use std::path::Path;

use anyhow::Context as _;
use berth_registry::{Credentials, login_key, searched_registry};
use berth_sdk::{EngineClient, PullOptions};
use berth_wire::reference::Reference;
use serde_json::json;
use tokio::io::AsyncRead;

use crate::args::{
    GlobalFlags, HistoryArgs, LoadArgs, LoginArgs, LogoutArgs, Output, PullArgs, PushArgs, SaveArgs, SearchArgs,
};
use crate::commands::docker::containers::{column_width_mode, engine_client, parse_filters};
use crate::commands::docker::docker_config;
use crate::commands::docker::docker_config::DockerConfig;
use crate::commands::docker::output;
use crate::plumbing::clock::now_unix_seconds;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::password;
use crate::plumbing::progress::Progress;
use crate::plumbing::terminal::{eprint_line, print, print_diagnostic, print_line};

/// A registry's credentials, encoded for the `X-Registry-Auth` header.
pub(crate) fn credentials_for(registry: &str) -> Option<String> {
    docker_config::credentials_for(registry).map(|credentials| credentials.to_header())
}

pub(crate) fn parse_reference(text: &str) -> Result<Reference, Failure> {
    Ok(Reference::parse(text)?)
}

pub(crate) async fn pull(global: &GlobalFlags, args: PullArgs) -> Outcome {
    let name = parse_reference(&args.image)?;
    let options = PullOptions {
        credentials: credentials_for(name.source().registry()),
        reference: args.image,
        all_tags: args.all_tags,
        platform: args.platform,
    };
    let messages = engine_client(global)?.pull(&options).await?;
    Progress::new(args.quiet).follow(messages).await?;
    print_name(
        global,
        &if options.all_tags {
            name.name()
        } else {
            name.to_string()
        },
    )
}

fn print_name(global: &GlobalFlags, name: &str) -> Outcome {
    match global.output {
        Output::Json => print_line(&json!({ "Name": name }).to_string())?,
        Output::Text => print_line(name)?,
    }
    Ok(0)
}

pub(crate) async fn search(global: &GlobalFlags, args: SearchArgs) -> Outcome {
    let credentials = credentials_for(searched_registry(&args.term));
    let search_filters = parse_filters(&args.filter)?;
    let client = engine_client(global)?;
    let results = client.search(&args.term, args.limit, &search_filters, credentials.as_deref());
    let results = results.await?;
    match global.output {
        Output::Json => print_line(&serde_json::to_string(&results)?)?,
        Output::Text => print(&output::format_search_results(
            &results,
            column_width_mode(args.no_trunc),
        ))?,
    }
    Ok(0)
}

/// Pulls the image for a container being created, printing a notice unless `quiet`.
pub(crate) async fn pull_for_create(client: &EngineClient, image: &str, quiet: bool) -> Result<(), Failure> {
    let name = parse_reference(image)?;
    if !quiet {
        eprint_line(&format!("Unable to find image '{}' locally", name.familiar_string()));
    }
    let options = PullOptions {
        credentials: credentials_for(name.source().registry()),
        reference: image.to_owned(),
        ..PullOptions::default()
    };
    let messages = client.pull(&options).await?;
    Progress::new(quiet).follow(messages).await.map(drop)
}

pub(crate) async fn push(global: &GlobalFlags, args: PushArgs) -> Outcome {
    let name = parse_reference(&args.image)?;
    let credentials = credentials_for(name.registry());
    let messages = engine_client(global)?
        .push(&args.image, args.all_tags, credentials.as_deref())
        .await?;
    Progress::new(args.quiet).follow(messages).await?;
    print_name(global, &if args.all_tags { name.name() } else { name.to_string() })
}

pub(crate) async fn save(global: &GlobalFlags, args: SaveArgs) -> Outcome {
    if args.file.is_none() && std::io::stdout().is_terminal() {
        return Err(Failure::usage(
            "cannot write an archive to a terminal: name a file with -o, or use a pipe".to_owned(),
        ));
    }
    let mut archive = engine_client(global)?.save(&args.images).await?;
    let mut out: Box<dyn std::io::Write> = match &args.file {
        None => Box::new(std::io::stdout().lock()),
        Some(file) => {
            let created = std::fs::File::create(file);
            Box::new(created.map_err(|error| Failure::usage(format!("{}: {error}", file.display())))?)
        }
    };
    while let Some(bytes) = archive.next().await? {
        out.write_all(&bytes)?;
    }
    out.flush()?;
    Ok(0)
}

pub(crate) async fn load(global: &GlobalFlags, args: LoadArgs) -> Outcome {
    let archive: Box<dyn AsyncRead + Send + Unpin> = match args.input.as_deref() {
        None if std::io::stdin().is_terminal() => {
            return Err(Failure::usage(
                "the archive is missing: name a file with -i, or use a pipe".to_owned(),
            ));
        }
        None => Box::new(tokio::io::stdin()),
        Some(path) => Box::new(open_input_file(path).await?),
    };
    let messages = engine_client(global)?.load(archive, args.quiet).await?;
    let loaded = Progress::new(args.quiet).follow(messages).await?;
    let lines = loaded.into_iter().filter_map(|message| message.stream);
    print(&lines.collect::<String>())?;
    Ok(0)
}

async fn open_input_file(path: &Path) -> Result<tokio::fs::File, Failure> {
    let file = tokio::fs::File::open(path).await;
    file.map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
}

pub(crate) async fn history(global: &GlobalFlags, args: HistoryArgs) -> Outcome {
    let steps = engine_client(global)?.history(&args.image).await?;
    let shown = column_width_mode(args.no_trunc);
    match global.output {
        Output::Json => print_line(&serde_json::to_string(&steps)?)?,
        Output::Text if args.quiet => {
            for step in &steps {
                print_line(&output::format_id(&step.id, shown))?;
            }
        }
        Output::Text => print(&output::history_table(&steps, shown, now_unix_seconds()))?,
    }
    Ok(0)
}

/// Asks for what the flags omit, has the engine check the login, and stores it where Docker does.
pub(crate) async fn login(global: &GlobalFlags, args: LoginArgs) -> Outcome {
    let serveraddress = login_key(args.server.as_deref().unwrap_or_default()).to_owned();
    let prompt = |text: &str| crate::plumbing::terminal::write_stderr(text);

    let username = match args.username {
        Some(username) => username,
        None if args.password_stdin => {
            return Err(Failure::usage("--password-stdin needs --username".to_owned()));
        }
        None => {
            prompt("Username: ")?;
            password::read_line()?.trim().to_owned()
        }
    };
    if username.is_empty() {
        return Err(Failure::usage("a login needs a user".to_owned()));
    }

    let password = match args.password {
        Some(password) => {
            print_diagnostic("others may see a password on the command line; --password-stdin hides it");
            password
        }
        None if args.password_stdin => password::read_to_end()?,
        None => password::prompt("Password: ", prompt)?,
    };

    let mut credentials = Credentials {
        username,
        password,
        serveraddress,
        ..Credentials::default()
    };
    let response = engine_client(global)?
        .login(&serde_json::to_value(&credentials)?)
        .await?;
    credentials.identitytoken = response.identity_token;

    let saved = DockerConfig::read()
        .and_then(|mut config| config.save_credentials(&credentials))
        .context("login succeeded, but the credentials were not saved");
    if let Some(path) = saved.map_err(|error| Failure::usage(format!("{error:#}")))? {
        print_diagnostic(format!(
            "the password is stored unencrypted in {}; \"credsStore\" there selects a credential helper instead",
            path.display()
        ));
    }
    print_line(&response.status)?;
    Ok(0)
}

pub(crate) fn logout(args: &LogoutArgs) -> Outcome {
    let key = login_key(args.server.as_deref().unwrap_or_default());
    let removed = DockerConfig::read().and_then(|mut config| config.remove_credentials(key));
    let message = if removed.map_err(|error| Failure::usage(format!("{error:#}")))? {
        "Removing login credentials for"
    } else {
        "Not logged in to"
    };
    print_line(&format!("{message} {key}"))?;
    Ok(0)
}
