//! Words the errors about secrets and configs. Those that Docker has too keep its words.

use super::only_if;

causes! {
    /// Why a change to a secret or config is refused.
    SecretCause {
        SecretNameTaken { kind: &'static str, name: String } => ("{kind} {name} already exists"),
        SecretInUse { kind: &'static str, name: String, services: Vec<String> } => (
            "{kind} '{name}' is in use by the following service{}: {}",
            only_if(services.len() != 1, "s"), services.join(", ")
        ),
        TooManySecrets { limit: usize } => ("too many secrets and configs, the limit is {limit}"),
        TooMuchSecretData { limit_mib: usize } => (
            "the encrypted secrets and configs, with the earlier versions that services use, would exceed the limit of \
             {limit_mib} MiB"
        ),
    }
}
