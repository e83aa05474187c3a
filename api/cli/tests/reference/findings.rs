//! The findings reference, generated from the catalog and from the descriptions of the codes.

use std::collections::BTreeMap;

use serde_json::Value;
use waxseal_api::health::finding;
use waxseal_api_types::WarningCode;

const INTRODUCTION: &str = "\
# Findings

`waxseal doctor` reports each problem as a finding with one of these codes. Run it on a manager to
see which objects are affected, and to get a fix with the exact commands for your cluster. To get
alerts, see [Monitor a cluster](../how-to/monitoring.md).

Each entry gives the usual severity. A finding can be more or less severe, such as when a
certificate has already expired, or when you use `--production`.
";

pub(crate) fn page(document: &Value) -> String {
    let codes = document["components"]["schemas"]["WarningCode"]["oneOf"].as_array();
    let sections = codes
        .expect("the schema lists the codes")
        .iter()
        .map(|code| {
            let name = code["const"].as_str().expect("a code has a name");
            let description = code["description"].as_str().expect("a code is documented");
            let entry = finding(WarningCode::from_name(name), "");
            let (title, severity, fix) = (entry.title, entry.severity.name(), entry.fix);
            let description = description.replace('\n', " ");
            let text =
                format!("\n## {name}\n\n**{title}** ({severity}). {description}\n\nFix: {fix}.\n");
            (name, text)
        });
    let sections: BTreeMap<_, _> = sections.collect();
    INTRODUCTION.to_owned() + &String::from_iter(sections.into_values())
}
