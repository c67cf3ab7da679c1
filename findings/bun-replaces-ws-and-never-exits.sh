#!/usr/bin/env bash
# Bun 1.5.0 (npm): it replaces an installed `ws` with a class of its own, so an idle client keeps its script alive.
#
# A library lets a script end by calling `unref` on the connection that `ws` gives it with the event `upgrade`. Bun's class
# has that event, but no connection in it. The same package under another name is loaded as it is, and works. Seen:
#
#   ws: has a connection: false, still runs
#   ws-original: has a connection: true, has ended
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
npm install --silent --no-audit --prefix "$work" bun@1.5.0 ws@8.23.4 ws-original@npm:ws@8.23.4
cd "$work"

cat >client.cjs <<'END'
const [name, url] = process.argv.slice(2);
let connection;
new (require(name))(url)
  .on('upgrade', (response) => (connection = response.socket))
  .on('open', () => {
    process.stdout.write(`has a connection: ${Boolean(connection)}`);
    connection?.unref();
  });
END

node - <<'END'
const { execFile } = require('node:child_process');

const server = new (require('ws').WebSocketServer)({ host: '127.0.0.1', port: 0 }, async () => {
  const url = `ws://127.0.0.1:${server.address().port}`;
  const run = (name) =>
    new Promise((resolve) =>
      execFile('node_modules/.bin/bun', ['client.cjs', name, url], { timeout: 5000 }, (error, printed) =>
        resolve(`${name}: ${printed}, ${error?.killed ? 'still runs' : 'has ended'}`),
      ),
    );
  const seen = await Promise.all(['ws', 'ws-original'].map(run));
  console.log(seen.join('\n'));
  server.close();
  const expected = ['ws: has a connection: false, still runs', 'ws-original: has a connection: true, has ended'];
  require('node:assert').deepEqual(seen, expected, 'the behaviour has changed');
});
END
