//! Checks the relative links, images and anchors of every Markdown file in the repository, and the manual's table of
//! contents. External links are not fetched.

use super::repository;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const SUMMARY: &str = "docs/SUMMARY.md";

fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("read a Markdown file")
}

fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// All Markdown files under `directory`, except those in hidden directories and build output.
fn markdown_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).expect("list a directory") {
        let entry = entry.expect("read a directory entry");
        let (path, name) = (entry.path(), entry.file_name());
        if entry.file_type().expect("read a file type").is_dir() {
            if name != "target" && !name.to_string_lossy().starts_with('.') {
                files.extend(markdown_files(&path));
            }
        } else if is_markdown(&path) {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// The destinations of the links and images in `markdown` that have no URL scheme.
fn relative_links(markdown: &str) -> Vec<String> {
    let destinations = Parser::new_ext(markdown, Options::ENABLE_TABLES).filter_map(|event| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => Some(dest_url.into_string()),
        _ => None,
    });
    destinations.filter(|destination| !destination.contains(':')).collect()
}

/// The anchors that GitHub and mdBook generate for the headings in `markdown`.
fn anchors(markdown: &str) -> BTreeSet<String> {
    let (mut anchors, mut heading) = (BTreeSet::new(), String::new());
    for event in Parser::new_ext(markdown, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(text) | Event::Code(text) => heading.push_str(&text),
            Event::End(TagEnd::Heading(_)) => {
                heading.retain(|character| character.is_alphanumeric() || matches!(character, '-' | '_' | ' '));
                let base = heading.to_lowercase().replace(' ', "-");
                // Repeated headings get the suffixes -1, -2 and so on.
                let (mut anchor, mut repeats) = (base.clone(), 0);
                while !anchors.insert(anchor) {
                    repeats += 1;
                    anchor = format!("{base}-{repeats}");
                }
            }
            _ => {}
        }
    }
    anchors
}

/// Checks one link of `page`. A page in the `book` directory must not link out of it, because mdBook publishes only
/// that directory.
fn check_link(page: &Path, link: &str, book: &Path) -> Result<(), &'static str> {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    let target = target.canonicalize().map_err(|_| "no such file")?;
    if page.starts_with(book) && !target.starts_with(book.canonicalize().expect("the book's directory exists")) {
        return Err("the target is outside the book");
    }
    if anchor.is_empty() || (is_markdown(&target) && anchors(&read(&target)).contains(anchor)) {
        Ok(())
    } else {
        Err("no such heading")
    }
}

/// The pages that the table of contents lists, in its order.
pub(super) fn table_of_contents() -> Vec<PathBuf> {
    let summary = repository().join(SUMMARY);
    relative_links(&read(&summary)).iter().map(|link| summary.with_file_name(link)).collect()
}

#[test]
fn all_relative_links_resolve() {
    let book = repository().join("docs");
    let mut broken = Vec::new();
    for page in markdown_files(&repository()) {
        for link in relative_links(&read(&page)) {
            if let Err(reason) = check_link(&page, &link, &book) {
                broken.push(format!("{}: {link}: {reason}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn the_table_of_contents_lists_every_page_once() {
    let listed = table_of_contents();
    let mut pages = markdown_files(&repository().join("docs"));
    pages.retain(|page| !page.ends_with(SUMMARY) && listed.iter().filter(|entry| *entry == page).count() != 1);
    assert!(pages.is_empty(), "list each of these pages once in {SUMMARY}: {pages:#?}");
}

#[test]
fn broken_links_are_detected() {
    let directory = tempfile::tempdir().expect("create a directory");
    let book = directory.path().join("docs");
    let page = book.join("page.md");
    let text = "# Use `rk top`\n## Limits\n## Limits\n```sh\n# comment [a](code.md)\n```\n\
                [a](other.md) ![b](picture.png) [c](https://example.com)\n";
    fs::create_dir(&book).expect("create a directory");
    fs::write(&page, text).expect("write a page");
    fs::write(directory.path().join("outside.md"), "").expect("write a page");

    assert_eq!(relative_links(text), ["other.md", "picture.png"]);
    for (link, result) in [
        ("#use-rk-top", Ok(())),
        ("page.md#limits-1", Ok(())),
        ("#limits-2", Err("no such heading")),
        ("#comment", Err("no such heading")),
        ("other.md", Err("no such file")),
        ("../outside.md", Err("the target is outside the book")),
    ] {
        assert_eq!(check_link(&page, link, &book), result, "{link}");
    }
}
