//! The image commands: images, import, rmi and tag.

use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};

use berth_sdk::ImportOptions;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tokio::io::{AsyncRead, ReadBuf};

use crate::args::{GlobalFlags, ImagesArgs, ImportArgs, Output, RmiArgs, TagArgs};
use crate::commands::docker::containers::files::split_name_and_tag;
use crate::commands::docker::containers::{column_width_mode, engine_client, print_list};
use crate::commands::docker::output;
use crate::plumbing::clock::now_unix_seconds;
use crate::plumbing::exit::{self, Failure, Outcome};
use crate::plumbing::format::OutputTemplate;
use crate::plumbing::terminal::{print_diagnostic, print_line};

pub(crate) async fn images(global: &GlobalFlags, args: ImagesArgs) -> Outcome {
    let mut filters = crate::commands::docker::containers::parse_filters(&args.filter)?;
    filters.extend(args.reference.map(|reference| ("reference".to_owned(), reference)));
    let rows = engine_client(global)?.images(&filters).await?;
    super::containers::warn_about_skipped_hosts(global).await?;
    let width = column_width_mode(args.no_trunc);
    if let Some(format) = &args.template {
        let shown = rows
            .iter()
            .flat_map(|row| output::image_rows(row, width, now_unix_seconds()));
        OutputTemplate::new(format)?.print(&output::IMAGE_COLUMN_HEADERS, shown.collect())?;
        return Ok(0);
    }
    let table = || output::image_table(&rows, width, args.digests, now_unix_seconds());
    print_list(
        global,
        args.quiet,
        &rows,
        |row| output::format_id(&row.id, width),
        table,
    )
}

/// `berth import`. The engine downloads a URL itself, and gets any other archive from this client.
pub(crate) async fn import(global: &GlobalFlags, args: ImportArgs) -> Outcome {
    let options = ImportOptions {
        reference: args.reference,
        changes: args.change,
        message: args.message,
    };
    let client = engine_client(global)?;

    let url = args.archive.to_str().unwrap_or_default();
    if url.starts_with("http://") || url.starts_with("https://") {
        return print_image_id(global, &client.import_url(url, &options).await?);
    }

    let progress = ProgressBar::no_length();
    let (archive, length): (Box<dyn AsyncRead + Send + Unpin>, Option<u64>) = if args.archive == Path::new("-") {
        (Box::new(tokio::io::stdin()), None)
    } else {
        let file = tokio::fs::File::open(&args.archive).await;
        let file = file.map_err(|error| Failure::usage(format!("{}: {error}", args.archive.display())))?;
        let length = file.metadata().await?.len();
        (Box::new(file), Some(length))
    };

    // The progress bar is drawn only if stderr is a terminal.
    if let Some(length) = length {
        progress.set_length(length);
        progress.set_style(ProgressStyle::with_template(
            "importing {wide_bar} {bytes}/{total_bytes}",
        )?);
    } else {
        progress.set_style(ProgressStyle::with_template("importing {spinner} {bytes}")?);
    }

    let counted = CountingReader {
        archive,
        progress: progress.clone(),
    };
    let id = client.import(counted, &options).await;
    progress.finish_and_clear();
    print_image_id(global, &id?)
}

fn print_image_id(global: &GlobalFlags, id: &str) -> Outcome {
    match global.output {
        Output::Json => print_line(&json!({ "Id": id }).to_string())?,
        Output::Text => print_line(id)?,
    }
    Ok(0)
}

/// A reader that reports the bytes read to a progress bar.
struct CountingReader {
    archive: Box<dyn AsyncRead + Send + Unpin>,
    progress: ProgressBar,
}

impl AsyncRead for CountingReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.archive).poll_read(context, buffer);
        let count = buffer.filled().len() - before;
        self.progress.inc(count as u64);
        read
    }
}

pub(crate) async fn remove(global: &GlobalFlags, args: RmiArgs) -> Outcome {
    let client = engine_client(global)?;
    let mut code = 0;
    for image in &args.images {
        match client.remove_image(image, args.force).await {
            Ok(items) => match global.output {
                Output::Json => print_line(&serde_json::to_string(&items)?)?,
                Output::Text => {
                    for item in items {
                        let lines = [("Untagged", item.untagged), ("Deleted", item.deleted)];
                        for (done, name) in lines.into_iter().filter_map(|(done, name)| Some((done, name?))) {
                            print_line(&format!("{done}: {name}"))?;
                        }
                    }
                }
            },
            Err(error) if error.is_connection() => return Err(error.into()),
            Err(error) => {
                print_diagnostic(&error);
                code = exit::FAILED;
            }
        }
    }
    Ok(code)
}

pub(crate) async fn tag(global: &GlobalFlags, args: TagArgs) -> Outcome {
    let (repository, tag) = split_name_and_tag(&args.reference);
    let tag = tag.unwrap_or_else(|| "latest".to_owned());
    engine_client(global)?.tag(&args.image, &repository, &tag).await?;
    if global.output == Output::Json {
        print_line(&json!({ "Name": args.reference, "Action": "tagged" }).to_string())?;
    }
    Ok(0)
}
