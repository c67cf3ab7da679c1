//! Debian's nginx as a proxy in front of nodes. It runs as one process, and keeps its files in the test's folder.

use crate::harness::programs::find_tool;
use crate::harness::{Folder, Process, secs, tool};

const INSTALL: &str = ".ci/install-tools";

/// Starts a proxy for HTTP with these `upstream` and `server` blocks.
pub(crate) fn http_proxy(folder: &Folder, blocks: &str) -> Process {
    let modules = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let folders = modules.map(|module| format!("{module}_temp_path nginx;")).concat();
    start(folder, &format!("http {{ access_log off; {folders} {blocks} }}"))
}

/// Starts a proxy for TCP with these `upstream` and `server` blocks.
pub(crate) fn tcp_proxy(folder: &Folder, blocks: &str) -> Process {
    let binary = find_tool("nginx".as_ref(), INSTALL).canonicalize().unwrap();
    let module = binary.with_file_name("../lib/nginx/modules/ngx_stream_module.so");
    start(folder, &format!("load_module {module:?}; stream {{ {blocks} }}"))
}

fn start(folder: &Folder, config: &str) -> Process {
    let config = format!("{config} daemon off; master_process off; pid nginx.pid; events {{}}");
    // A killed nginx leaves this file behind.
    let _ = std::fs::remove_file(folder.join("nginx.pid"));
    let mut nginx = tool("nginx", INSTALL);
    nginx.args(["-e", "stderr", "-p"]).arg(folder.path());
    nginx.arg("-c").arg(folder.write("nginx.conf", config));
    let mut process = Process::start(nginx, folder.join("nginx.log"));
    // It writes this file once it listens.
    process.wait_until(secs(60), || folder.join("nginx.pid").exists());
    process
}
