//! Every relative link of a page leads to a file, to a heading in it if it names one, and to the code that its text names.

use std::path::Path;

use super::{Page, root};

/// Text and target of the links in a line.
fn links(line: &str) -> Vec<(&str, &str)> {
    let link = |(at, _): (usize, &str)| {
        let (before, behind) = (&line[..at], &line[at + 2..]);
        let text = before.rsplit('[').next()?;
        Some((text, behind.split(')').next()?))
    };
    line.match_indices("](").filter_map(link).collect()
}

/// A heading as links name it.
fn anchor(heading: &str) -> String {
    let heading = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = heading
        .chars()
        .filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

fn has_heading(page: &Page, wanted: &str) -> bool {
    let mut headings = page.prose().filter(|line| line.starts_with('#'));
    headings.any(|heading| anchor(heading) == wanted)
}

/// What is wrong with a link of a page.
fn fault(page: &Page, text: &str, target: &str) -> Option<String> {
    if target.contains("://") {
        return None;
    }
    let (file, heading) = target.split_once('#').unwrap_or((target, ""));
    let path = match file {
        "" => page.path.clone(),
        file => page.path.parent().unwrap_or(Path::new("")).join(file),
    };
    if !root().join(&path).exists() {
        return Some("there is no such file".to_owned());
    }
    if !heading.is_empty() && !has_heading(&Page::read(&path), heading) {
        return Some("there is no such heading".to_owned());
    }
    // Both names of `Journal::append` must be in the file that it leads to.
    let names = text.strip_prefix('`')?.strip_suffix('`')?;
    let is_code = path.extension().is_some_and(|extension| extension == "rs");
    if !is_code || names.contains(['.', '/']) {
        return None;
    }
    let code = Page::read(&path).text;
    let has = |name: &&str| {
        let mut words = code.split(|c: char| !c.is_alphanumeric() && c != '_');
        words.any(|word| word == name.trim_end_matches('!'))
    };
    let missing = names.split("::").find(|name| !has(name))?;
    Some(format!("there is no {missing} in it"))
}

#[test]
fn every_link_of_a_page_leads_to_what_it_names() {
    let mut faults = Vec::new();
    for page in Page::all() {
        for (text, target) in page.prose().flat_map(links) {
            if let Some(fault) = fault(&page, text, target) {
                faults.push(format!(
                    "{}: [{text}]({target}): {fault}",
                    page.path.display()
                ));
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn a_link_that_leads_nowhere_is_found() {
    let page = Page::read("src/README.md");
    let faulty = |link| {
        let (text, target) = links(link)[0];
        fault(&page, text, target)
    };
    for fine in [
        "see [raft](https://raft.github.io)",
        "[`State::execute`](rules/commands/mod.rs)",
        "[the path](#the-path-of-an-append), [up](../README.md#pages)",
    ] {
        assert_eq!(faulty(fine), None, "{fine}");
    }
    for bad in [
        "[`State::execute`](rules/state/gone.rs)",
        "[`State::forget_all`](rules/commands/mod.rs)",
        "[`Realm::apply`](rules/commands/mod.rs)",
        "[the path](#the-path-of-nothing)",
        "[up](../README.md#diary)",
    ] {
        assert!(faulty(bad).is_some(), "{bad}");
    }
}
