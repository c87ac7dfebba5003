//! An HTTP server for imports from a URL.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;

use anyhow::Result;

/// Serves the files of a directory on loopback. `/moved` redirects to another loopback address, where nothing listens.
pub fn serve(directory: &Path) -> Result<String> {
    let (listener, directory) = (TcpListener::bind("127.0.0.1:0")?, directory.to_owned());
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            let lines = BufReader::new(&connection).lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let name = head.first().and_then(|it| it.split([' ', '?']).nth(1)).unwrap_or("/");
            let (status, body) = match fs::read(directory.join(&name[1..])) {
                Ok(body) => ("200 OK".to_owned(), body),
                Err(_) if name == "/moved" => (
                    format!("302 Found\r\nLocation: http://127.0.0.2:{}/", address.port()),
                    Vec::new(),
                ),
                Err(_) => ("404 Not Found".to_owned(), Vec::new()),
            };
            let head = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n", body.len());
            let _the_client_reports_it = connection.write_all(&[head.as_bytes(), &body].concat());
        }
    });
    Ok(format!("http://{address}"))
}
