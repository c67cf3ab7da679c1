// Dialogs that signal, cancel and resume a workflow run.

import { buttons, onSubmit, openDialog, payloadEditor, post, run } from './dialogs.js';
import { h } from './dom.js';
import { command, option, position, printable, withOperands } from './format.js';
import { JsonText, stringify } from './json.js';
import { PayloadDraft } from './payload.js';
import { request, update } from './store.js';

/** Keeps a signal from reaching a later run of the same key. */
const RUN_HEADER = 'workflowrun';
const BLANKS = { string: '', integer: 0, number: 0, boolean: false, array: [], object: {} };

/** @typedef {{ type?: string, required?: string[], properties?: Record<string, JsonSchema> }} JsonSchema */

/**
 * @param {string} verb
 * @param {string} service
 * @param {Api.Run} target
 */
export const runCommand = (verb, service, { key, id }, more = '', data = []) =>
  h(
    'code.command',
    command(
      withOperands(
        `tidings workflow ${verb}`,
        [service, key, ...data],
        `${more} ${option('--id', id)}`,
      ),
    ),
  );

/**
 * @param {string} service
 * @param {Api.Run} target
 */
export function openResumeRun(service, target) {
  const { key, id } = target;
  const onsubmit = onSubmit(() =>
    run(post(`/v1/services/${service}/run/resume`, { key, id }), ({ resumed, status }) =>
      resumed ? 'Run resumed.' : `Nothing to resume: the run's status is ${status}.`,
    ),
  );
  openDialog(() =>
    h(
      'form',
      { onsubmit },
      h('h2', `Resume the run for ${printable(key)}?`),
      h('p', 'It retries now, without repeating its completed steps. Fix the cause first.'),
      runCommand('resume', service, target),
      buttons('Resume', { dismiss: 'Close' }),
    ),
  );
}

/**
 * @param {string} service
 * @param {Api.Run} target
 */
export function openCancelRun(service, target) {
  const { key, id } = target;
  let force = false;
  /** @param {FieldEvent} event */
  const onchange = (event) => {
    force = event.target.checked;
    update();
  };
  const onsubmit = onSubmit(() =>
    run(post(`/v1/services/${service}/cancellations`, { key, run: id, force }), ({ outcome }) =>
      outcome === 'too_late'
        ? 'Too late: the run has already finished.'
        : 'Cancellation requested.',
    ),
  );
  openDialog(() =>
    h(
      'form',
      { onsubmit },
      h('h2', `Cancel the run for ${printable(key)}?`),
      h(
        'p',
        force
          ? 'The run ends without running any more code, so nothing is compensated.'
          : 'The workflow sees the cancellation at its current wait or next step, and can compensate.',
        ' This cannot be undone.',
      ),
      h('label.option', h('input', { type: 'checkbox', onchange }), h('span', 'Skip compensation')),
      runCommand('cancel', service, target, force ? ' --force' : ''),
      buttons('Cancel the run', { isBad: true, dismiss: 'Close' }),
    ),
  );
}

/**
 * A payload with the key and blank required fields, as far as the type's schema is known.
 * @param {Api.SignalType} signal
 */
async function blankPayload({ topic, type }, key) {
  const types = await request('GET', `/v1/topics/${topic}/schemas`).then(
    (it) => it.types,
    () => /** @type {Api.TopicType[]} */ ([]),
  );
  const registered = types.find((it) => it.type === type)?.schemas.find((it) => it.is_newest);
  const { required = [], properties = {} } = /** @type {JsonSchema} */ (registered?.schema ?? {});
  const valueOf = (name) => {
    const kind = properties[name]?.type;
    if (`/${name}` !== registered.key) return BLANKS[kind] ?? null;
    return kind === 'integer' && /^-?\d+$/.test(key) ? new JsonText(key) : key;
  };
  return stringify(Object.fromEntries(required.map((name) => [name, valueOf(name)])));
}

/**
 * @param {string} service
 * @param {Api.RunDetail} detail
 */
export async function openSignal(service, { run: target, receives, token }) {
  const { key, wait } = target;
  const choices = await Promise.all(
    receives.map(async (it) => ({ ...it, draft: new PayloadDraft(await blankPayload(it, key)) })),
  );
  let chosen = choices.find((it) => wait?.types?.includes(it.type)) ?? choices[0];
  const onchange = (event) => {
    chosen = choices[event.target.selectedIndex];
    update();
  };
  const send = () =>
    request('POST', `/v1/topics/${chosen.topic}/events`, {
      type: chosen.type,
      key,
      data: new JsonText(chosen.draft.payload),
      headers: [[RUN_HEADER, token]],
    });
  const onsubmit = onSubmit(() =>
    run(send, (stored) => `Signal published as ${position(stored.topic, stored)}.`),
  );
  openDialog(() => {
    const { type, draft } = chosen;
    const options = choices.map((it) => h('option', { selected: it === chosen }, it.type));
    const data = draft.error ? '…' : draft.payload;
    return h(
      'form',
      { onsubmit },
      h('h2', `Signal the run for ${printable(key)}`),
      h('div.fields', h('label', 'Type', h('select', { onchange }, options))),
      payloadEditor(draft),
      runCommand('signal', service, target, ` ${option('--type', type)}`, [data]),
      buttons('Send', { isDisabled: Boolean(draft.error), dismiss: 'Close' }),
    );
  });
}
