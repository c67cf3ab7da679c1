//! A registry on loopback that gives prepared answers, and remembers its requests.

use std::collections::{HashMap, VecDeque};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use serde_json::{Value, json};
use tidings_registry::{Decoded, Error, Framed, Registry, Settings};

/// Its thread ends with the test program.
pub(crate) struct Server {
    pub(crate) url: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    answers: HashMap<String, Value>,
    /// The answers to the next requests, whatever they ask for.
    scripted: VecDeque<Answer>,
    /// The line and the headers of each request.
    requests: Vec<String>,
}

struct Answer {
    status: u16,
    body: String,
}

impl Server {
    /// `answers` has the body for each path.
    pub(crate) fn start(answers: &Value) -> Self {
        let mut answers: HashMap<String, Value> = serde_json::from_value(answers.clone()).unwrap();
        answers.insert("/schemas/types".to_owned(), json!(["JSON", "PROTOBUF", "AVRO"]));
        let state = Arc::new(Mutex::new(State { answers, ..State::default() }));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            for stream in listener.incoming() {
                shared.lock().unwrap().serve(stream.unwrap());
            }
        });
        Self { url, state }
    }

    pub(crate) fn registry(&self) -> Registry {
        Registry::new(Settings::new(&self.url)).unwrap()
    }

    pub(crate) fn answer_next(&self, status: u16, body: &str) {
        self.state.lock().unwrap().scripted.push_back(Answer { status, body: body.to_owned() });
    }

    pub(crate) fn requests(&self) -> Vec<String> {
        self.state.lock().unwrap().requests.clone()
    }
}

impl State {
    fn serve(&mut self, mut stream: TcpStream) {
        let lines = BufReader::new(&stream).lines().map(Result::unwrap);
        let request = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
        let path = request.split([' ', '?']).nth(1).unwrap();
        let Answer { status, body } = self.scripted.pop_front().unwrap_or_else(|| self.find(path));
        self.requests.push(request);
        let head =
            format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}", body.len());
        // The client closes the connection if the body is too large.
        write!(stream, "{head}\r\n\r\n{body}").ok();
    }

    /// Apicurio Registry 3.3.3 answers like this for a missing id, and for a route that it lacks.
    fn find(&self, path: &str) -> Answer {
        match self.answers.get(path) {
            Some(body) => Answer { status: 200, body: body.to_string() },
            None if path.starts_with("/schemas/ids/") => {
                Answer { status: 404, body: json!({ "error_code": 40403 }).to_string() }
            }
            None => Answer { status: 404, body: String::new() },
        }
    }
}

/// Decodes a body behind the prefix with this id.
pub(crate) async fn decode(registry: &Registry, id: u32, body: &[u8]) -> Result<Decoded, Error> {
    let payload = [&[0], id.to_be_bytes().as_slice(), body].concat();
    registry.decode(Framed::parse(&payload, None).unwrap()).await
}
