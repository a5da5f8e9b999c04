//! Keeps a container's requests to its keys socket away from an HTTP proxy, which cannot reach that.

use berth_wire::access::KEYS_HOST;

/// gRPC clients use `HTTPS_PROXY` even without TLS.
const PROXY_VARIABLES: [&str; 3] = ["http_proxy", "https_proxy", "all_proxy"];

/// Adds the name of the keys API to `NO_PROXY`, if the environment names a proxy.
pub fn exempt_keys_from_proxy(env: &mut Vec<String>) {
    let mut variables = env.iter().filter_map(|variable| variable.split_once('='));
    if !variables.any(|(name, value)| !value.is_empty() && PROXY_VARIABLES.contains(&name.to_lowercase().as_str())) {
        return;
    }
    let mut has_list = false;
    for variable in env.iter_mut() {
        if let Some(("NO_PROXY" | "no_proxy", list)) = variable.split_once('=')
            && !list.is_empty()
        {
            has_list = true;
            if list != "*" && !list.split(',').any(|name| name.trim() == KEYS_HOST) {
                variable.extend([",", KEYS_HOST]);
            }
        }
    }
    // Programs read only one spelling, so adding the other could hide the container's own list.
    if !has_list {
        env.retain(|variable| !variable.eq_ignore_ascii_case("no_proxy="));
        env.extend(["NO_PROXY", "no_proxy"].map(|name| format!("{name}={KEYS_HOST}")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_environment_with_a_proxy_changes() {
        for (given, expected) in [
            ("HTTP_PROXY= no_proxy=a", "HTTP_PROXY= no_proxy=a"),
            ("http_proxy=p no_proxy=", "http_proxy=p NO_PROXY=K no_proxy=K"),
            ("HTTPS_PROXY=p NO_PROXY=a", "HTTPS_PROXY=p NO_PROXY=a,K"),
            ("ALL_PROXY=p no_proxy=*", "ALL_PROXY=p no_proxy=*"),
            ("http_proxy=p no_proxy=K,a", "http_proxy=p no_proxy=K,a"),
        ] {
            let mut env: Vec<String> = given.split(' ').map(|text| text.replace('K', KEYS_HOST)).collect();
            exempt_keys_from_proxy(&mut env);
            assert_eq!(env.join(" ").replace(KEYS_HOST, "K"), expected);
        }
    }
}
