//! Checks that the modules of the largest crates import each other in the order that their `lib.rs`
//! states. A comment starts each group of modules there.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

const CRATES: [&str; 3] = ["cluster", "cluster/manager", "api/daemon"];

/// Returns a file's words and punctuation, without its comments and its test module.
fn tokens(source: &str) -> Vec<&str> {
    let code = source.split("#[cfg(test)]\nmod tests {").take(1);
    let lines = code.flat_map(str::lines);
    let is_punctuation = |it: char| !it.is_alphanumeric() && it != '_';
    lines
        .filter(|line| !line.trim_start().starts_with("//"))
        .flat_map(|line| line.split_inclusive(is_punctuation).chain([" "]))
        .flat_map(|piece| {
            <[_; 2]>::from(piece.split_at(piece.trim_end_matches(is_punctuation).len()))
        })
        .filter(|token| !token.trim().is_empty())
        .collect()
}

/// Returns the first name of each path that starts with `crate::`.
fn imports(source: &str) -> Vec<&str> {
    let (tokens, mut names) = (tokens(source), Vec::new());
    let mut rest = &tokens[..];
    while let [first, tail @ ..] = rest {
        rest = tail;
        let ("crate", [":", ":", path @ ..]) = (*first, tail) else {
            continue;
        };
        let (mut depth, mut is_first) = (0, true);
        for token in path {
            match *token {
                "{" => depth += 1,
                "}" => depth -= 1,
                "," => is_first = depth == 1,
                name if std::mem::take(&mut is_first) => names.push(name),
                _ => {}
            }
            if depth == 0 {
                break;
            }
        }
    }
    names
}

/// Returns the modules that a file declares, except for tests.
fn modules(source: &str) -> impl Iterator<Item = &str> {
    let previous = [""].into_iter().chain(source.lines());
    let lines = source.lines().zip(previous);
    lines.filter_map(|(line, previous)| {
        let (visibility, name) = line.strip_suffix(';')?.split_once("mod ")?;
        let is_test = previous == "#[cfg(test)]" || name.ends_with("tests");
        let is_declaration = visibility.is_empty() || visibility.starts_with("pub");
        (is_declaration && !is_test).then_some(name)
    })
}

/// Returns the group of each module in a `lib.rs`, and of each name that it exports from one.
fn layers(root: &str) -> BTreeMap<&str, usize> {
    let groups = root.split("\n\n// ").enumerate();
    let mut layers: BTreeMap<_, _> = groups
        .flat_map(|(layer, group)| modules(group).map(move |name| (name, layer)))
        .collect();
    for export in tokens(root).split(|token| *token == ";") {
        let mut path = export.iter().skip_while(|token| **token != "use").skip(1);
        if let Some(&layer) = path.next().and_then(|module| layers.get(module)) {
            for name in path {
                layers.entry(name).or_insert(layer);
            }
        }
    }
    layers
}

/// Returns the path and the text of a module's file, and of its submodules' files.
fn files(module: &Path) -> Result<Vec<(PathBuf, String)>> {
    let paths = [module.with_extension("rs"), module.join("mod.rs")];
    let path = paths.into_iter().find(|path| path.exists());
    let path = path.with_context(|| format!("{} has no file", module.display()))?;
    let source = fs::read_to_string(&path)?;
    let mut found = Vec::new();
    for name in modules(&source) {
        found.extend(files(&module.join(name))?);
    }
    found.push((path, source));
    Ok(found)
}

#[test]
fn modules_import_only_from_their_own_layer_and_earlier_ones() -> Result<()> {
    let mut violations = Vec::new();
    for name in CRATES {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../{name}/src"));
        let root = fs::read_to_string(folder.join("lib.rs"))?;
        let layers = layers(&root);
        ensure!(layers.values().max() > Some(&3), "{name} has no layers");
        for module in modules(&root) {
            for (path, source) in files(&folder.join(module))? {
                let later = |name: &&str| layers.get(name) > layers.get(module);
                let later = imports(&source).into_iter().filter(later);
                violations.extend(later.map(|name| format!("{}: {name}", path.display())));
            }
        }
    }
    ensure!(
        violations.is_empty(),
        "these imports come from a later layer: {violations:#?}"
    );
    Ok(())
}

#[test]
fn the_check_follows_nested_imports_and_exports() {
    let source = "use crate::{A, b::{C, d::E}, f};\n// crate::g\nfn h() { crate::i::j() }\n\
                  #[cfg(test)]\nmod tests {\n use crate::k; }";
    assert_eq!(imports(source), ["A", "b", "f", "i"]);
    let root = "//! A crate.\n\n// Low.\nmod a;\n\n// High.\npub mod b;\n\npub use b::{c::D, E};";
    let layers = layers(root);
    assert!(layers["a"] < layers["b"] && layers["D"] == layers["b"] && layers["E"] == layers["b"]);
}
