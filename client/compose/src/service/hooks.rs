//! Parses a service's `post_start` and `pre_stop`.

use berth_wire::hooks::{Hook, Hooks, Stage};

use super::process::parse_command_args;
use crate::context::ServiceParseContext;
use crate::error::Result;
use crate::fields::Fields;
use crate::normalize::name_value_list_to_mapping;

pub(super) fn parse_hooks(fields: &mut Fields<'_>, context: &ServiceParseContext<'_>) -> Result<Hooks> {
    Ok(Hooks {
        post_start: parse_stage(fields, Stage::PostStart, context)?,
        pre_stop: parse_stage(fields, Stage::PreStop, context)?,
    })
}

fn parse_stage(service: &mut Fields<'_>, stage: Stage, context: &ServiceParseContext<'_>) -> Result<Vec<Hook>> {
    let (path, mut hooks) = (format!("{}.{}", service.path, stage.key()), Vec::new());
    for item in service.take_list(stage.key())? {
        let mut fields = service.nested(item, &path)?;
        let command = parse_command_args(&mut fields, "command")?;
        let Some(command) = command.filter(|words| !words.0.is_empty()) else {
            return Err(fields.location.error(format!("{path}: a hook needs a command")));
        };
        fields.transform("environment", name_value_list_to_mapping);
        let mut environment = fields.take_nullable_string_map("environment")?;
        context.fill_in(&mut environment, &fields.location)?;
        let variable = |(name, value): (String, Option<String>)| Some(format!("{name}={}", value?));
        hooks.push(Hook {
            command: command.0,
            user: fields.take_string("user")?.unwrap_or_default(),
            privileged: fields.take_bool_or_false("privileged")?,
            working_dir: fields.take_string("working_dir")?.unwrap_or_default(),
            environment: environment.into_iter().filter_map(variable).collect(),
        });
    }
    Ok(hooks)
}
