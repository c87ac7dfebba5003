//! Turns the manual's Markdown into HTML. The pages are part of the program, so their own HTML is trusted.

use std::collections::BTreeMap;

use pulldown_cmark::{Alignment, Event, HeadingLevel, Options, Parser, Tag, TagEnd, html};

use super::ROOT;

/// A page's first heading, as text in HTML.
pub fn title(text: &str) -> String {
    to_html([Event::Text(heading_text(Parser::new(text)).into())])
}

/// The page `name`, with the anchors that GitHub and mdBook give to its headings.
pub fn article(name: &str, text: &str) -> String {
    let directory = name.rfind('/').map_or("", |slash| &name[..=slash]);
    let parsed = Vec::from_iter(Parser::new_ext(text, Options::ENABLE_TABLES));
    let mut anchors = Anchors::default();
    let mut events = Vec::new();
    for (index, event) in parsed.iter().enumerate() {
        let mut event = event.clone();
        match &mut event {
            Event::Start(Tag::Heading { id, .. }) => {
                *id = Some(anchors.add(&heading_text(parsed[index..].iter().cloned())).into());
            }
            Event::Start(Tag::Link { dest_url, .. }) => {
                *dest_url = address(directory, dest_url).into()
            }
            // An alignment would become a `style` attribute, which the content security policy forbids.
            Event::Start(Tag::Table(alignments)) => alignments.fill(Alignment::None),
            _ => {}
        }
        events.push(event);
    }
    // A wide block scrolls, which the keyboard can do only if the block takes the focus.
    let html = to_html(events).replace("<pre>", r#"<pre tabindex="0">"#);
    html.replace("<table>", r#"<table tabindex="0">"#)
}

/// The summary without its title, in which the link to the page `current` is marked.
pub fn contents(current: &str, summary: &str) -> String {
    let mut events = Vec::new();
    let after_title = Parser::new(summary).skip_while(|event| !ends_heading(event)).skip(1);
    for mut event in after_title {
        match &mut event {
            Event::Start(Tag::Heading { level, .. }) | Event::End(TagEnd::Heading(level)) => {
                *level = HeadingLevel::H2;
            }
            Event::Start(Tag::Link { dest_url, .. }) => {
                let is_current = dest_url.strip_suffix(".md") == Some(current);
                let mark = if is_current { r#" aria-current="page""# } else { "" };
                let start = format!(r#"<a href="{}"{mark}>"#, address("", dest_url));
                event = Event::InlineHtml(start.into());
            }
            _ => {}
        }
        events.push(event);
    }
    to_html(events)
}

fn to_html<'a>(events: impl IntoIterator<Item = Event<'a>>) -> String {
    let mut text = String::new();
    html::push_html(&mut text, events.into_iter());
    text
}

fn ends_heading(event: &Event<'_>) -> bool {
    matches!(event, Event::End(TagEnd::Heading(_)))
}

/// The text up to the end of the next heading.
fn heading_text<'a>(events: impl Iterator<Item = Event<'a>>) -> String {
    let mut text = String::new();
    for event in events.take_while(|event| !ends_heading(event)) {
        if let Event::Text(part) | Event::Code(part) = event {
            text.push_str(&part);
        }
    }
    text
}

/// Where a link in a page of `directory` leads on the web port.
fn address(directory: &str, target: &str) -> String {
    let (file, anchor) = target.split_at(target.find('#').unwrap_or(target.len()));
    if target.contains("://") {
        target.to_owned()
    } else if file.ends_with("openapi.json") {
        "/api/v1/openapi.json".to_owned()
    } else if let Some(page) = file.strip_suffix(".md") {
        format!("{ROOT}{directory}{page}{anchor}")
    } else {
        target.to_owned()
    }
}

/// How often each anchor has been used on a page.
#[derive(Default)]
struct Anchors(BTreeMap<String, usize>);

impl Anchors {
    /// The anchor for a heading. Those of later headings with the same text are numbered.
    fn add(&mut self, heading: &str) -> String {
        let mut anchor = heading.to_lowercase().replace(' ', "-");
        anchor.retain(|it| it.is_alphanumeric() || "-_".contains(it));
        let uses = self.0.entry(anchor.clone()).or_default();
        *uses += 1;
        if *uses == 1 { anchor } else { format!("{anchor}-{}", *uses - 1) }
    }
}
