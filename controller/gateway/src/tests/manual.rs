use std::collections::BTreeMap;
use std::path::Path;

use super::*;

/// Reads the pages instead of embedding them, so that an edit of one does not rebuild these tests.
fn with_manual() -> Fixture {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    let mut files = Vec::new();
    for section in ["", "tutorial/", "howto/", "reference/", "explanation/"] {
        for entry in std::fs::read_dir(docs.join(section)).unwrap().map(Result::unwrap) {
            if entry.path().is_file() {
                let name = format!("{section}{}", entry.file_name().display());
                files.push((&*name.leak(), &*std::fs::read(entry.path()).unwrap().leak()));
            }
        }
    }
    crate::install_manual(files.leak());
    fixture(done)
}

fn links(html: &str) -> impl Iterator<Item = &str> {
    html.split("<a href=\"").skip(1).filter_map(|rest| rest.split('"').next())
}

/// The path that a browser asks for.
fn normalised(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.join("/")
}

#[tokio::test]
async fn every_link_of_the_manual_leads_to_a_served_page_and_heading() {
    with_manual();
    // A gateway for each page, because of the limit on the rate of requests.
    let get = async |path: &str| {
        let answer = fixture(done).send(&format!("GET {path}"), &[]).await;
        assert_eq!(answer.status, 200, "{path}");
        String::from_utf8(answer.body.into()).unwrap()
    };
    let mut pages = BTreeMap::new();
    for path in links(&get("/manual").await).filter(|link| link.starts_with("/manual/")) {
        pages.insert(normalised(path), get(path).await);
    }
    assert!(pages["/manual/howto/backup"].contains(r#"<h2 id="test-restores">"#));
    for (path, html) in &pages {
        assert!(!html.contains(" style=\"") && !html.contains("<script"), "{path}");
        for link in links(html).filter(|link| !link.contains("://")) {
            let (target, anchor) = link.split_once('#').unwrap_or((link, ""));
            if ["/", "/api/v1/openapi.json"].contains(&target) {
                continue;
            }
            let page = if target.is_empty() { Some(html) } else { pages.get(&normalised(target)) };
            let page = page.unwrap_or_else(|| panic!("{path}: {link} is not served"));
            assert!(
                anchor.is_empty() || page.contains(&format!("id=\"{anchor}\"")),
                "{path}: {link}"
            );
        }
    }
}

#[tokio::test]
async fn the_manual_is_revalidated_allows_no_script_and_has_only_its_own_pages() {
    let it = with_manual();
    let page = it.send("GET /manual/howto/backup", &[]).await;
    let policy = page.header("content-security-policy");
    assert!(policy.starts_with("default-src 'none'") && !policy.contains("script"), "{policy}");
    let again =
        it.send("GET /manual/howto/backup", &[("if-none-match", page.header("etag"))]).await;
    assert_eq!(again.status, 304);
    let image = it.send("GET /manual/howto/console.png", &[]).await;
    assert!(image.header("content-type") == "image/png" && image.body.starts_with(b"\x89PNG"));
    for path in ["dev/protocols", "howto/backup.md", "../Cargo.toml", "howto/"] {
        let missing = it.send(&format!("GET /manual/{path}"), &[]).await;
        assert_eq!(
            (missing.status, missing.header("content-type")),
            (404, page.header("content-type"))
        );
    }
    assert_eq!(
        it.send("POST /manual/howto/backup", &[]).await.error(),
        (405, "method_not_allowed")
    );
}
