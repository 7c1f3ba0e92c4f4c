//! The modules of the largest crates form layers: each can be read and changed without those above.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use syn::visit::{self, Visit};
use syn::{Attribute, Item, ItemMod, ItemUse, UseTree, Visibility};

/// What the module uses of the crate's other top-level modules.
type Uses = BTreeMap<String, BTreeSet<String>>;

#[test]
fn no_modules_of_the_node_import_each_other_in_a_circle() {
    assert_layers("node/src");
    // The files of `runtime/owner` implement one type together.
    for name in ["catalog", "federation", "objects", "site"] {
        assert_layers(&format!("crates/runtime/{name}/src"));
    }
}

#[test]
fn no_modules_of_the_consensus_import_each_other_in_a_circle() {
    assert_layers("crates/consensus/src");
}

#[test]
fn a_circle_is_found_through_groups_parents_and_reexports() {
    let directory = tempfile::tempdir().expect("a directory");
    let write = |name: &str, text: &str| {
        let file = directory.path().join(name);
        fs::create_dir_all(file.parent().expect("a parent")).expect("create the directory");
        fs::write(file, text).expect("write the module");
    };
    write(
        "lib.rs",
        "mod a; mod b; mod c; mod d; pub use crate::c::Thing;",
    );
    write("a.rs", "mod inner; use crate::{b::One, d};");
    write(
        "a/inner.rs",
        "fn f() { super::super::b::g(); super::local(); }",
    );
    write(
        "b.rs",
        "use crate::Thing as Other; #[cfg(test)] mod tests { use crate::a; }",
    );
    write("c.rs", "fn f() -> bool { matches!(two(), crate::a::Two) }");
    write("d.rs", "#[cfg(test)] use crate::a;");
    let uses = read_crate(directory.path());
    let circle = find_circle(&uses).expect("a uses b, b uses c, c uses a");
    assert_eq!(circle, ["a", "b", "c"]);
    assert_eq!(uses["a"], BTreeSet::from(["b".to_owned(), "d".to_owned()]));
    assert_eq!(uses["d"], BTreeSet::new(), "tests may use everything");
}

fn assert_layers(source: &str) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .join(source);
    let uses = read_crate(&root);
    let has_imports = uses.values().any(|used| !used.is_empty());
    assert!(has_imports, "no import was found in {source}: {uses:?}");
    if let Some(circle) = find_circle(&uses) {
        panic!(
            "modules of {source} use each other in a circle: {} -> {}. Move what they share into a \
             module below them",
            circle.join(" -> "),
            circle[0]
        );
    }
}

/// The top-level modules of the crate at `root`, with those that each uses outside its tests.
fn read_crate(root: &Path) -> Uses {
    let library = parse(&root.join("lib.rs"));
    let modules: BTreeSet<String> = library
        .items
        .iter()
        .filter_map(|item| match item {
            Item::Mod(module) if !is_for_tests(&module.attrs) => Some(module.ident.to_string()),
            _ => None,
        })
        .collect();
    let mut reexports = BTreeMap::new();
    for item in &library.items {
        if let Item::Use(item) = item
            && !matches!(item.vis, Visibility::Inherited)
        {
            for (path, name) in flatten(&item.tree) {
                let module = path.into_iter().find(|part| modules.contains(part));
                reexports.extend(module.map(|module| (name, module)));
            }
        }
    }
    let mut uses = Uses::new();
    for module in &modules {
        let mut reader = Reader {
            position: vec![module.clone()],
            directory: root.join(module),
            paths: Vec::new(),
        };
        let beside = root.join(format!("{module}.rs"));
        let file = if beside.exists() {
            beside
        } else {
            root.join(module).join("mod.rs")
        };
        reader.visit_file(&parse(&file));
        let resolve = |path: &Vec<String>| {
            let first = path.first()?;
            modules.get(first).or_else(|| reexports.get(first)).cloned()
        };
        let used = reader.paths.iter().filter_map(resolve);
        uses.insert(
            module.clone(),
            used.filter(|other| other != module).collect(),
        );
    }
    uses
}

fn parse(file: &Path) -> syn::File {
    let text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{file:?}: {error}"));
    syn::parse_file(&text).unwrap_or_else(|error| panic!("{file:?}: {error}"))
}

/// Whether an item is compiled for tests or simulations only.
fn is_for_tests(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        let condition = attribute.meta.require_list().ok();
        let condition = condition.filter(|list| list.path.is_ident("cfg"));
        condition.is_some_and(|list| {
            let condition = list.tokens.to_string();
            condition == "test" || condition.starts_with("any (test")
        })
    })
}

/// Each name that a `use` brings in, with its whole path.
fn flatten(tree: &UseTree) -> Vec<(Vec<String>, String)> {
    match tree {
        UseTree::Path(path) => {
            let mut below = flatten(&path.tree);
            for (parts, _) in &mut below {
                parts.insert(0, path.ident.to_string());
            }
            below
        }
        UseTree::Name(name) => vec![(vec![name.ident.to_string()], name.ident.to_string())],
        UseTree::Rename(name) => vec![(vec![name.ident.to_string()], name.rename.to_string())],
        UseTree::Glob(_) => vec![(vec!["*".to_owned()], "*".to_owned())],
        UseTree::Group(group) => group.items.iter().flat_map(flatten).collect(),
    }
}

/// Collects the paths into the crate, from its root, of a module and the modules in it.
struct Reader {
    /// The module that is read, from the crate's root.
    position: Vec<String>,
    /// Where the files of the modules in it are.
    directory: PathBuf,
    paths: Vec<Vec<String>>,
}

impl Reader {
    fn add(&mut self, path: &[String]) {
        let ups = path.iter().take_while(|part| *part == "super").count();
        let absolute = match path.first().map(String::as_str) {
            Some("crate") => path[1..].to_vec(),
            Some("super") => {
                let above = self.position.len().saturating_sub(ups);
                [&self.position[..above], &path[ups..]].concat()
            }
            _ => return,
        };
        self.paths.push(absolute);
    }
}

impl<'ast> Visit<'ast> for Reader {
    fn visit_item(&mut self, item: &'ast Item) {
        let attributes = match item {
            Item::Fn(item) => &item.attrs,
            Item::Impl(item) => &item.attrs,
            Item::Mod(item) => &item.attrs,
            Item::Use(item) => &item.attrs,
            _ => return visit::visit_item(self, item),
        };
        if !is_for_tests(attributes) {
            visit::visit_item(self, item);
        }
    }

    fn visit_item_mod(&mut self, module: &'ast ItemMod) {
        let name = module.ident.to_string();
        self.position.push(name.clone());
        self.directory.push(&name);
        if module.content.is_some() {
            visit::visit_item_mod(self, module);
        } else {
            let beside = self.directory.with_extension("rs");
            let file = if beside.exists() {
                beside
            } else {
                self.directory.join("mod.rs")
            };
            self.visit_file(&parse(&file));
        }
        self.directory.pop();
        self.position.pop();
    }

    fn visit_item_use(&mut self, item: &'ast ItemUse) {
        for (path, _) in flatten(&item.tree) {
            self.add(&path);
        }
    }

    /// What a macro is given is no syntax tree yet: its words are read one by one.
    fn visit_macro(&mut self, call: &'ast syn::Macro) {
        let tokens = call.tokens.to_string();
        for rest in tokens.split("crate :: ").skip(1) {
            let name = rest
                .split(|letter: char| !letter.is_alphanumeric() && letter != '_')
                .next();
            self.paths.extend(name.map(|name| vec![name.to_owned()]));
        }
        visit::visit_macro(self, call);
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        let parts: Vec<String> = path
            .segments
            .iter()
            .map(|part| part.ident.to_string())
            .collect();
        self.add(&parts);
        visit::visit_path(self, path);
    }
}

/// A circle among the modules, from the name that comes first in the alphabet.
fn find_circle(uses: &Uses) -> Option<Vec<String>> {
    uses.keys().find_map(|start| {
        let mut trail = vec![start.clone()];
        let mut seen = BTreeSet::new();
        leads_back(uses, &mut trail, &mut seen).then_some(trail)
    })
}

/// Extends the trail until its last module uses its first one.
fn leads_back(uses: &Uses, trail: &mut Vec<String>, seen: &mut BTreeSet<String>) -> bool {
    let last = &uses[trail.last().expect("a trail begins somewhere")];
    if last.contains(&trail[0]) {
        return true;
    }
    for next in last {
        if seen.insert(next.clone()) {
            trail.push(next.clone());
            if leads_back(uses, trail, seen) {
                return true;
            }
            trail.pop();
        }
    }
    false
}
