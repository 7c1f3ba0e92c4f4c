//! The manual is complete: its links and those that the binaries print resolve, its indexes name
//! every page, and its reference has every label and annotation of the code.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The places below `docs/` that released binaries print. They must stay, even if today's code
/// prints others.
const RELEASED: [&str; 12] = [
    "alerts.md",
    "backends/kubevirt.md",
    "backends/openshift.md",
    "backends/openstack.md",
    "databases.md",
    "machines.md",
    "operate/recovery.md",
    "operate/transfers.md",
    "reference/krakectl.md",
    "reference/node-toml.md",
    "trust.md#when-a-holder-loses-its-files",
    "upgrade.md",
];

fn repository() -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    path.canonicalize().expect("the repository")
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The files with this extension at or below a path.
fn files(path: &Path, extension: &str) -> Vec<PathBuf> {
    if path.is_file() {
        let is_meant = path.extension().is_some_and(|own| own == extension);
        return Vec::from_iter(is_meant.then(|| path.to_owned()));
    }
    let entries = fs::read_dir(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let paths = entries.map(|entry| entry.expect("an entry").path());
    paths.flat_map(|path| files(&path, extension)).collect()
}

/// A page without its fenced blocks.
fn prose(page: &Path) -> String {
    read(page).split("```").step_by(2).collect()
}

/// The links of a page into the repository: the file, and the anchor or an empty text.
fn links(page: &Path) -> Vec<(PathBuf, String)> {
    let text = prose(page);
    let targets = text.split("](").skip(1);
    let targets = targets.filter_map(|rest| Some(rest.split_once(')')?.0));
    let resolve = |target: &str| {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        let file = match file {
            "" => page.to_owned(),
            _ => page.with_file_name(file),
        };
        (file.canonicalize().unwrap_or(file), anchor.to_owned())
    };
    let own = targets.filter(|target| !target.contains("://"));
    own.map(resolve).collect()
}

/// The anchors that a forge gives to the headings of a page.
fn anchors(page: &Path) -> BTreeSet<String> {
    let anchor = |heading: &str| {
        let title = heading.trim_start_matches('#').trim().to_lowercase();
        let is_kept = |letter: &char| letter.is_alphanumeric() || " -_".contains(*letter);
        String::from_iter(title.chars().filter(is_kept)).replace(' ', "-")
    };
    let text = prose(page);
    let headings = text.lines().filter(|line| line.starts_with('#'));
    headings.map(anchor).collect()
}

/// Whether a page below `docs/` exists, and has the anchor that may follow its name.
fn exists(place: &str) -> bool {
    let (page, anchor) = place.split_once('#').unwrap_or((place, ""));
    let page = repository().join("docs").join(page);
    page.is_file() && (anchor.is_empty() || anchors(&page).contains(anchor))
}

/// The places below `docs/` that a source names, such as `trust.md#after-a-restore`.
fn places(source: &str) -> Vec<String> {
    let is_end = |letter: char| !letter.is_ascii_alphanumeric() && !"/.#-_".contains(letter);
    let rests = source.split("docs/").skip(1);
    let paths = rests.filter_map(|rest| rest.split(is_end).next());
    let pages = paths.filter(|path| path.contains(".md"));
    // The full stop of a sentence is not part of the path.
    pages
        .map(|page| page.trim_end_matches('.').to_owned())
        .collect()
}

/// The sources of the product below a path, without tests.
fn sources(path: &str) -> Vec<String> {
    let root = repository();
    let is_product = |file: &PathBuf| {
        let name = file.strip_prefix(&root).expect("a file of ours");
        let name = name.to_string_lossy();
        !["tests", "testing", "simulation", "benches"]
            .iter()
            .any(|part| name.contains(part))
    };
    let product = |file: PathBuf| {
        let text = read(&file);
        let end = text.find("\nmod tests {").unwrap_or(text.len());
        text[..end].to_owned()
    };
    let all = files(&root.join(path), "rs");
    all.into_iter().filter(is_product).map(product).collect()
}

/// The texts that stand between `start` and the next quotation mark.
fn quoted<'a>(source: &'a str, start: &'a str) -> impl Iterator<Item = &'a str> {
    let rests = source.split(start).skip(1);
    rests.filter_map(|rest| rest.split('"').next())
}

fn assert_in_reference(names: &BTreeSet<String>, known: &[&str]) {
    for name in known {
        assert!(names.contains(*name), "the search no longer finds {name}");
    }
    let page = read(&repository().join("docs/reference/status.md"));
    let is_missing = |name: &&String| !page.contains(&format!("`{name}`"));
    let missing = Vec::from_iter(names.iter().filter(is_missing));
    assert!(
        missing.is_empty(),
        "docs/reference/status.md lacks {missing:?}"
    );
}

#[test]
fn all_links_and_anchors_resolve() {
    let root = repository();
    let mut pages = files(&root.join("docs"), "md");
    pages.extend(["README.md", "ARCHITECTURE.md", "CONTRIBUTING.md"].map(|name| root.join(name)));
    let mut broken = Vec::new();
    for page in pages {
        for (file, anchor) in links(&page) {
            if !file.exists() || !(anchor.is_empty() || anchors(&file).contains(&anchor)) {
                broken.push(format!("{}: {}#{anchor}", page.display(), file.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn an_index_names_every_page() {
    let docs = repository().join("docs");
    let index = docs.join("README.md");
    let is_in = |index: &Path, page: &Path| links(index).iter().any(|(file, _)| file == page);
    // A folder with its own index, such as that of the decisions, lists its pages there.
    let is_named = |page: &Path| {
        let own = page.with_file_name("README.md");
        page == index || is_in(&index, page) || is_in(&index, &own) && is_in(&own, page)
    };
    let mut missing = files(&docs, "md");
    // The book's table of contents is an index itself.
    missing.retain(|page| *page != docs.join("SUMMARY.md") && !is_named(page));
    assert!(missing.is_empty(), "no index names {missing:#?}");
}

#[test]
fn the_book_lists_every_page() {
    let docs = repository().join("docs");
    let summary = docs.join("SUMMARY.md");
    let listed = BTreeSet::from_iter(links(&summary).into_iter().map(|(file, _)| file));
    let mut missing = files(&docs, "md");
    missing.retain(|page| *page != summary && !listed.contains(page));
    assert!(missing.is_empty(), "docs/SUMMARY.md lacks {missing:#?}");
}

#[test]
fn the_places_that_released_binaries_print_exist() {
    let missing = Vec::from_iter(RELEASED.into_iter().filter(|place| !exists(place)));
    assert!(missing.is_empty(), "docs/ lacks {missing:#?}");
}

#[test]
fn the_places_that_the_code_names_exist() {
    let all = ["crates", "node/src", "testnet/src"].map(sources).concat();
    let mut named = BTreeSet::from_iter(all.iter().flat_map(|source| places(source)));
    assert!(
        named.iter().any(|place| place.contains('#')),
        "the search no longer finds an anchor"
    );
    named.retain(|place| !exists(place));
    assert!(named.is_empty(), "docs/ lacks {named:#?}");
}

#[test]
fn the_reference_has_every_label_and_annotation() {
    let mut names = BTreeSet::new();
    for source in ["crates", "node/src", "testnet/src"].map(sources).concat() {
        for prefix in ["krake.dev/", "testnet.krake.dev/"] {
            let is_key = |rest: &&str| {
                let is_letter = |letter: char| letter.is_ascii_lowercase() || letter == '-';
                !rest.is_empty() && rest.chars().all(is_letter)
            };
            let start = format!("\"{prefix}");
            let keys = quoted(&source, &start).filter(is_key);
            names.extend(keys.map(|rest| format!("{prefix}{rest}")));
        }
    }
    assert_in_reference(&names, &["krake.dev/run-once", "testnet.krake.dev/fail"]);
}
