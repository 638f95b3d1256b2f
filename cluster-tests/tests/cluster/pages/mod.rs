//! The pages for people: the READMEs and `src/docs/`. Their links lead somewhere, and their commands work as they
//! are written.

mod commands;
mod example;
mod links;
mod tutorial;

use std::path::{Path, PathBuf};

/// One page.
#[derive(Debug, Clone)]
struct Page {
    /// From the top of the repository.
    path: PathBuf,
    text: String,
}

/// What a page shows as code.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Block {
    language: String,
    code: String,
    /// Nothing but blank lines, or a line that ends with "print:", is between the block before and this one.
    follows: bool,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

impl Page {
    fn read(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        let text = std::fs::read_to_string(root().join(&path));
        let text = text.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        Self { path, text }
    }

    fn all() -> Vec<Self> {
        let docs = std::fs::read_dir(root().join("src/docs")).unwrap();
        let docs = docs.map(|entry| Path::new("src/docs").join(entry.unwrap().file_name()));
        let docs = docs.filter(|path| path.extension().is_some_and(|extension| extension == "md"));
        let mut paths: Vec<_> = docs.collect();
        paths.extend(["README.md", "src/README.md", "cluster-tests/README.md"].map(PathBuf::from));
        paths.sort();
        paths.into_iter().map(Self::read).collect()
    }

    /// The code of the page, in order.
    fn blocks(&self) -> Vec<Block> {
        let (mut blocks, mut open) = (Vec::new(), None::<Block>);
        let mut follows = false;
        for line in self.text.lines() {
            match (&mut open, line.strip_prefix("```")) {
                (Some(_), Some(_)) => {
                    blocks.extend(open.take());
                    follows = true;
                }
                (Some(block), None) => block.code += &format!("{line}\n"),
                (None, Some(language)) => {
                    open = Some(Block {
                        language: language.to_owned(),
                        code: String::new(),
                        follows,
                    });
                }
                (None, None) => follows &= line.is_empty() || line.ends_with("print:"),
            }
        }
        assert_eq!(open, None, "{}: a block has no end", self.path.display());
        blocks
    }

    /// The text outside of blocks, line by line.
    fn prose(&self) -> impl Iterator<Item = &str> {
        let mut is_code = false;
        self.text.lines().filter(move |line| {
            let is_fence = line.starts_with("```");
            is_code ^= is_fence;
            !is_code && !is_fence
        })
    }
}
