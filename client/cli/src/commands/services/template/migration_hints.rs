//! Suggested replacements for unsupported consul-template and confd functions.

/// The hint for an unsupported template function; `None` if neither consul-template nor confd has it.
pub(super) fn replacement_hint(function: &str) -> Option<&'static str> {
    Some(match function {
        "tree" | "safeTree" | "secrets" => "write gets \"/dir/*\"",
        "safeLs" => "write ls \"/dir\"",
        "nodes" | "node" | "datacenters" | "connect" | "caRoots" | "caLeaf" => {
            "service \"web\" has the hosts of a service as .Node"
        }
        "secret" | "cget" | "cgets" | "cgetv" | "cgetvs" | "pkiCert" => {
            "there are no encrypted values: write getv \"/key\""
        }
        "byKey" | "byTag" => "write {{if contains .Tags \"TAG\"}} inside of {{range}}",
        "parseJSON" => "write json",
        "toJSON" | "toJSONPretty" | "toUnescapedJSON" => "write json, which encodes everything except strings",
        "parseInt" | "parseUint" | "parseFloat" => "write atoi",
        "subtract" => "write sub 5 2",
        "multiply" => "write mul 5 2",
        "divide" => "write div 5 2",
        "modulo" => "write mod 5 2",
        "loop" => "write seq 1 5",
        "regexReplaceAll" => "write replace \"text\" \"old\" \"new\" -1",
        "regexMatch" => "write contains \"text\" \"part\"",
        "executeTemplate" => "write {{template \"name\" .}}",
        "datetime" | "timestamp" => "a timestamp would change the file on every render",
        "lookupSRV" => "write service \"web\"",
        _ => return None,
    })
}
