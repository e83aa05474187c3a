# Keeps only the components that are linked into the binary. cargo-cyclonedx also lists macros and
# unused optional dependencies. $tree has one line per linked crate, starting with "NAME vVERSION".
($tree | split("\n") | map(split(" ")[:2] | join(" "))) as $linked
| .components |= map(select("\(.name) v\(.version)" | IN($linked[])))
| [(.metadata.component, .components[])."bom-ref"] as $kept
| .dependencies |= map(select(.ref | IN($kept[])) | .dependsOn |= (. // [] | map(select(IN($kept[])))))
