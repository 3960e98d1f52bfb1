//! The links between Markdown pages.

use crate::support::pages::{all, prose, repository};
use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};

/// The file and anchor of each link within the repository, ignoring code.
fn links(page: &Path) -> Vec<(PathBuf, String)> {
    let text = Vec::from_iter(prose(&fs::read_to_string(page).unwrap())).join("\n");
    let text: String = text.split('`').step_by(2).collect();
    let links = text.split("](").skip(1).filter_map(|rest| {
        let (target, _) = rest.split_once(')')?;
        let path = match target.split('#').next()? {
            path if path.contains("://") || path.starts_with("mailto:") => return None,
            "" => page.to_owned(),
            path => page.parent()?.join(path),
        };
        Some((path, target.split('#').nth(1).unwrap_or("").to_owned()))
    });
    links.collect()
}

/// The anchors that GitHub generates for a page's headings.
fn anchors(page: &Path) -> Vec<String> {
    let (text, mut counts) = (fs::read_to_string(page).unwrap_or_default(), HashMap::new());
    let headings = prose(&text).filter(|line| line.starts_with('#'));
    let headings = headings.filter_map(|line| line.trim_start_matches('#').strip_prefix(' '));
    let anchors = headings.map(|heading| {
        let mut anchor = heading.to_lowercase().replace(' ', "-");
        anchor.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
        match *counts
            .entry(anchor.clone())
            .and_modify(|n| *n += 1)
            .or_insert(0)
        {
            0 => anchor,
            count => format!("{anchor}-{count}"),
        }
    });
    anchors.collect()
}

#[test]
fn no_broken_links() {
    let (mut count, mut broken) = (0, Vec::new());
    for page in all() {
        for (path, anchor) in links(&page) {
            count += 1;
            if !path.exists() || !anchor.is_empty() && !anchors(&path).contains(&anchor) {
                broken.push(format!("{} -> {}#{anchor}", page.display(), path.display()));
            }
        }
    }
    assert_eq!(broken, [""; 0]);
    assert!(count > 20, "only {count} links were found");
}

#[test]
fn every_page_is_reachable_from_the_readme() {
    let (mut reached, mut queue) = (BTreeSet::new(), vec![repository().join("README.md")]);
    while let Some(page) = queue.pop() {
        if page.extension().is_some_and(|extension| extension == "md")
            && let Ok(page) = fs::canonicalize(page)
            && reached.insert(page.clone())
        {
            queue.extend(links(&page).into_iter().map(|(path, _)| path));
        }
    }
    let mut orphans = all();
    orphans.retain(|page| !reached.contains(page));
    assert!(orphans.is_empty(), "{orphans:?}");
}
