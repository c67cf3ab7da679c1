// Commands and their dialogs. Each dialog shows the command that does the same.

import { h } from './dom.js';
import {
  bytes,
  command,
  count,
  eventLink,
  number,
  option,
  position,
  printable,
  quote,
  sum,
} from './format.js';
import { JsonText, stringify } from './json.js';
import { hasJson, PayloadDraft } from './payload.js';
import { ownTopics, refresh, request, state, topicNamed, update } from './store.js';

/**
 * @typedef {object} Confirmation
 * @property {string} title
 * @property {string} text
 * @property {string} line
 * @property {string} label
 * @property {boolean} [isBad]
 * @property {() => Promise<void>} action
 */

/** The open dialog as a function that describes it, and the last message. */
export const overlay = { view: null, isSearch: false, message: '' };

let messageTimer;
export function say(message) {
  clearTimeout(messageTimer);
  overlay.message = message;
  messageTimer = setTimeout(() => say(''), 5000);
  if (!message) clearTimeout(messageTimer);
  update();
}

export function openDialog(view, isSearch = false) {
  Object.assign(overlay, { view, isSearch });
  update();
}

export function closeDialog() {
  openDialog(null);
}

/**
 * A refusal stays until it is read, because trying again cannot help.
 * @param {Api.Problem} problem
 */
function showFailure(problem) {
  if (problem.status !== 403) return say(`Failed: ${problem.detail ?? problem}`);
  openDialog(() =>
    h(
      'div',
      { role: 'alert' },
      h('h2', 'Permission denied'),
      h('p', `Nothing was changed: ${problem.detail}.`),
      state.caller.role === 'admin'
        ? null
        : h('p.soft', 'Ask an administrator to do it, or to change your credential.'),
      h('div.actions', h('button.button.primary', { onclick: closeDialog }, 'Close')),
    ),
  );
}

/**
 * Runs a command, closes the dialog and says what came of it.
 * @template T
 * @param {() => Promise<T>} command
 * @param {(result: T) => string} describe
 */
export async function run(command, describe) {
  try {
    say(describe(await command()));
    closeDialog();
  } catch (problem) {
    showFailure(problem);
  }
  refresh();
}

/**
 * @template {string} Path
 * @param {Served<'POST', Path>} path
 * @param {BodyOf<'POST', Path>} [body]
 */
export const post = (path, body) => () =>
  request('POST', path, body ?? /** @type {typeof body} */ ({}));

export const resume = (group) =>
  run(post(`/v1/services/${group}/resume`), () => `${group} resumed.`);
export const retryAll = (group) =>
  run(
    post(`/v1/services/${group}/retry`, { all: true }),
    ({ retried }) => `Retrying ${count(retried, 'event')} in ${group} now.`,
  );
export const restart = (service) =>
  run(
    post(`/v1/services/${service}/restart`),
    ({ nodes }) => `Restarting ${service} on ${nodes.join(', ')}.`,
  );

/** Repeats a command that cannot be carried out yet, for as long as its dialog is open. */
async function untilDone(command) {
  const { view } = overlay;
  for (;;) {
    try {
      return await command();
    } catch (error) {
      const problem = /** @type {Api.Problem} */ (error);
      if (problem.retry !== 'same') throw problem;
      say(`Waiting: ${problem.detail}`);
      await new Promise((resolve) => {
        setTimeout(resolve, 500);
      });
      if (overlay.view !== view) throw problem;
    }
  }
}

/** Submits a form unless it is pending. */
export function onSubmit(action) {
  let isRunning = false;
  return async (event) => {
    event.preventDefault();
    if (isRunning) return;
    isRunning = true;
    await action();
    isRunning = false;
  };
}

export const buttons = (label, { isBad = false, isDisabled = false, dismiss = 'Cancel' } = {}) =>
  h(
    'div.actions',
    h('button.button', { type: 'button', onclick: closeDialog }, dismiss),
    h('button.button', { class: isBad ? 'bad' : 'primary', disabled: isDisabled }, label),
  );

/** @param {Confirmation} confirmation */
function confirm({ title, text, line, label, isBad, action }) {
  const onsubmit = onSubmit(action);
  openDialog(() =>
    h(
      'form',
      { onsubmit },
      h('h2', title),
      h('p', text),
      h('code.command', command(line)),
      buttons(label, { isBad }),
    ),
  );
}

export const openPause = (group) =>
  confirm({
    title: `Pause ${group}?`,
    text: 'In-flight events will finish. No others are delivered until you resume the service, even after a restart. New events stay pending.',
    line: `tidings service pause ${group}`,
    label: 'Pause',
    action: () => run(post(`/v1/services/${group}/pause`), () => `${group} is paused.`),
  });

export const openRunSchedule = (name) =>
  confirm({
    title: `Run ${name} now?`,
    text: 'This publishes an extra tick. The next scheduled time does not change.',
    line: `tidings schedule run ${name}`,
    label: 'Run now',
    action: () => run(post(`/v1/schedules/${name}/run`), () => `Published a tick for ${name}.`),
  });

export const openDrain = (node) =>
  confirm({
    title: `Drain ${node}?`,
    text: 'The node finishes its in-flight events, and other nodes take over its services and leadership. It remains a replica until you stop it, and takes on work again after a restart.',
    line: `tidings node drain ${node}`,
    label: 'Drain',
    action: () => run(post(`/v1/nodes/${node}/drain`), () => `${node} is handing over its work.`),
  });

/** Replaces a lost node by one that has joined and does not vote yet. */
export function openReplace(node) {
  const spares = state.tick.nodes
    .filter((it) => it.member !== 'voter' && it.state === 'up')
    .map((it) => it.name);
  if (!spares.length) {
    openDialog(() =>
      h(
        'form',
        { onsubmit: onSubmit(closeDialog) },
        h('h2', `Replace ${node}`),
        h(
          'p',
          `Add a new node first. Once it has received the log, it can replace ${node} as a voter.`,
        ),
        h('code.command', command('tidings node add')),
        h('div.actions', h('button.button.primary', 'Close')),
      ),
    );
    return;
  }
  confirm({
    title: `Replace ${node} with ${spares[0]}?`,
    text: `${node} will be removed permanently. Its data directory can never be used again.`,
    line: `tidings node replace ${node} --with ${spares[0]}`,
    label: 'Replace',
    isBad: true,
    action: () =>
      run(
        () => untilDone(post('/v1/nodes/remove', { nodes: [node], successor: spares[0] })),
        () => `${node} was replaced by ${spares[0]}.`,
      ),
  });
}

/** @param {Api.DeadLetterSelection} selection */
const flagsOf = ({ where, events }) =>
  where
    ? `--reason ${where.reason} ${option('--error', where.error)}`
    : events.map((event) => position(event.topic, event)).join(' ');

/**
 * Asks the node first how many dead letters a command would change.
 * @template T
 * @param {(body: object) => Promise<T>} send
 * @param {object} selection
 * @param {(preview: T) => Confirmation} describe
 */
async function countAndConfirm(send, selection, describe) {
  try {
    confirm(describe(await send({ ...selection, dry_run: true })));
  } catch (problem) {
    showFailure(problem);
  }
}

/**
 * Repeats a redrive or discard with the cursor of each response, and sums up `field` of the responses. It
 * gives up when a redrive only waits, because a page may be closed at any time.
 * @param {`/v1/services/${string}/dead/${'redrive' | 'discard'}`} path
 * @param {Api.DeadLetterSelection} body
 * @param {('redriven' & keyof Api.Redrive) | ('discarded' & keyof Api.Discard)} field
 * @returns {Promise<Partial<Api.Redrive & Api.Discard>>}
 */
export async function inSteps(path, body, field) {
  let total = 0;
  for (let cursor = null; ;) {
    /** @type {Partial<Api.Redrive & Api.Discard>} */
    const step = await request('POST', path, { ...body, cursor });
    total += step[field];
    if (!step.cursor) return { ...step, [field]: total };
    if (step.cursor === cursor)
      throw {
        detail: `${number(total)} ${field}, but the rest must wait until earlier redriven events are settled. Try again later, or use the CLI, which waits for them.`,
      };
    if (!body.dry_run) say(`${number(total)} ${field} so far…`);
    cursor = step.cursor;
  }
}

/**
 * @param {string} group
 * @param {Api.DeadLetterSelection} selection
 */
export function openRedrive(group, selection) {
  const send = (body) => inSteps(`/v1/services/${group}/dead/redrive`, body, 'redriven');
  countAndConfirm(send, selection, ({ redriven }) => ({
    title: `Redrive ${count(redriven, 'event')} to ${group}?`,
    text: 'Each event gets a fresh set of attempts and keeps its recorded steps. Events that fail again return to the dead letters.',
    line: `tidings dead redrive ${group} ${flagsOf(selection)}`,
    label: 'Redrive',
    action: () =>
      run(
        () => send(selection),
        (result) => `${count(result.redriven, 'event')} redriven to ${group}.`,
      ),
  }));
}

/**
 * @param {string} group
 * @param {Api.DeadLetterSelection} selection
 */
export function openDiscard(group, selection) {
  const send = (body) => inSteps(`/v1/services/${group}/dead/discard`, body, 'discarded');
  countAndConfirm(send, selection, ({ discarded }) => ({
    title: `Discard ${count(discarded, 'dead letter')}?`,
    text: `${group} will never handle these events. Their topic keeps them until retention deletes them. This cannot be undone.`,
    line: `tidings dead discard ${group} ${flagsOf(selection)}`,
    label: 'Discard',
    isBad: true,
    action: () =>
      run(
        () => send(selection),
        (result) => `${count(result.discarded, 'dead letter')} discarded.`,
      ),
  }));
}

/**
 * The work that a cancellation has not stopped.
 * @param {Api.Cancelled} result
 */
function unstoppedText({ refused, in_other_cells: remote, may_continue: mayContinue }) {
  let text = refused ? ` ${count(refused, 'request')} could not be cancelled.` : '';
  if (remote) text += ` That includes ${number(remote)} in other cells.`;
  if (mayContinue)
    text += ` ${count(mayContinue, 'job')} with a failed step may run to completion.`;
  return text;
}

/**
 * Cancels an event in one group, or all unsettled events of its key.
 * @param {string} group
 * @param {Api.EventRef} event
 */
export function openCancel(group, { topic, offset }, key) {
  const where = position(topic, { offset });
  let isWholeKey = false;
  const choose = (event) => {
    isWholeKey = event.target.checked;
    update();
  };
  /** @param {Api.Cancelled} result */
  const describe = (result) => {
    const { outcome, cancelled, was_running: wasRunning } = result;
    if (result.is_outbox_behind) {
      return `${count(cancelled, 'event')} cancelled in ${group}. An outbox is behind, and its rows were not cancelled. Try again once it has caught up.`;
    }
    if (outcome === 'cancelling') {
      return `${count(cancelled, 'event')} cancelled in ${group}. A handler with steps compensates first.`;
    }
    return outcome === 'too_late'
      ? `Too late: ${group} had already finished with ${isWholeKey ? 'this key' : where}.`
      : `${count(cancelled, 'event')} cancelled in ${group}.${wasRunning ? ' A handler may have done part of its work.' : ''}`;
  };
  const onsubmit = onSubmit(() =>
    run(
      post(`/v1/services/${group}/cancellations`, isWholeKey ? { key } : { topic, offset }),
      (result) => describe(result) + unstoppedText(result),
    ),
  );
  // A key that is not UTF-8 is shown with replacements, and would name another key.
  const canNameKey = key && !key.includes('\ufffd');
  openDialog(() =>
    h(
      'form',
      { onsubmit },
      h('h2', `Cancel ${where} in ${group}?`),
      h(
        'p',
        'A running handler is interrupted, but its work so far is not undone. A handler with steps runs again to compensate. The event does not become a dead letter, so it cannot be redriven. Other services still receive it.',
      ),
      state.tick.services.some((it) => it.name === group && it.runs)
        ? h(
            'p',
            'Cancelling a start event or a whole key also cancels its workflow runs. Signals, timers and answers cannot be cancelled individually: cancel their run instead.',
          )
        : null,
      canNameKey
        ? h(
            'label.option',
            h('input', { type: 'checkbox', onchange: choose }),
            h('span', 'Cancel all unfinished events for key ', h('code', printable(key))),
          )
        : null,
      h(
        'code.command',
        command(
          `tidings event cancel ${isWholeKey ? option('--key', key) : where} --service ${group}`,
        ),
      ),
      buttons(isWholeKey ? 'Cancel the events' : 'Cancel the event', {
        isBad: true,
        dismiss: 'Close',
      }),
    ),
  );
}

export function openForget(group, topic, type) {
  const path = /** @type {const} */ (`/v1/services/${group}/forget`);
  const send = (body) => request('POST', path, body);
  countAndConfirm(send, { topic, type }, ({ waiting_events: events, waiting_keys: keys }) => ({
    title: `Make ${group} forget ${type} in ${topic}?`,
    text: `Waiting for this type: ${count(events, 'event')} in ${count(keys, 'key')}. Events of this type, including future ones, will be acknowledged without being handled. Other events will be delivered.`,
    line: `tidings service forget ${group} ${option('--type', type)} --topic ${quote(topic)}`,
    label: 'Forget',
    isBad: true,
    action: () => run(post(path, { topic, type }), () => `${group} has forgotten ${type}.`),
  }));
}

/** What a replay emits for earlier events: the label of each choice, its fields of the request, and its flag. */
const EMITS = {
  once: { label: 'Emit only for events that were never handled', fields: {}, flag: '' },
  again: {
    label: 'Emit again for events that were handled before (--emit-again)',
    fields: { emit_again: true },
    flag: ' --emit-again',
  },
};

/** Says what other services get during a replay, of which `silent` events emit nothing. */
function emitsText(silent, emits) {
  if (emits === EMITS.again)
    return ' Handlers emit again, so other services receive those events a second time.';
  return silent
    ? ` ${count(silent, 'event')} handled before will emit nothing, except those that had no handler.`
    : '';
}

/** @param {Api.SideEffect[]} effects */
function sideEffectsText(effects) {
  const parts = effects.map((it) => `${it.kind.replaceAll('_', ' ')} (${number(it.count)})`);
  return parts.length ? ` Also discards: ${parts.join(', ')}.` : '';
}

/** @param {Partial<Api.Seek | Api.ResetTopic>} replay */
function cancelledText({ topic, cancelled, forgotten }) {
  const kept = cancelled ? ` ${count(cancelled, 'event')} in ${topic} will stay cancelled.` : '';
  return forgotten
    ? `${kept} ${count(forgotten, 'old event')} in ${topic} will run even if cancelled.`
    : kept;
}

function openReset(group, emits) {
  const send = (body) =>
    request('POST', `/v1/services/${group}/state/reset`, { ...body, ...emits.fields });
  const ofTimers = (missing) =>
    missing && emits !== EMITS.again
      ? ` Retention has deleted ${count(missing, 'fired timer')}, which can fire and emit again.`
      : '';
  /** @param {Api.ResetTopic} topic */
  const ofTopic = ({ topic, missing }) =>
    missing
      ? ` Retention, compaction or erasure has removed ${count(missing, 'event')} from ${topic}.`
      : '';
  countAndConfirm(
    send,
    {},
    ({
      deletes_keys: keys,
      discards_dead_letters: dead,
      missing_timers: timers,
      has_gap: hasGap,
      also_discards: effects,
      topics,
    }) => ({
      title: `Reset the state of ${group}?`,
      text: `Deletes ${count(keys, 'key')} and ${count(dead, 'dead letter')}.${sideEffectsText(effects)} The state is rebuilt from ${count(
        sum(topics, (it) => it.delivers),
        'event',
      )}.${emitsText(
        sum(topics, (it) => it.silent),
        emits,
      )}${topics.map(cancelledText).join('')}${topics.map(ofTopic).join('')}${hasGap ? ' The new state may be incomplete.' : ''}${ofTimers(timers)} This cannot be undone.`,
      line: `tidings service seek ${group} --reset-state${emits.flag}${hasGap ? ' --accept-gap' : ''}`,
      label: hasGap ? 'Reset with missing events' : 'Reset',
      isBad: true,
      action: () =>
        run(
          () => send(hasGap ? { accept_gap: true } : {}),
          () => `${group} is rebuilding its state.`,
        ),
    }),
  );
}

/**
 * Moves a group. The node previews the result.
 * @param {Api.Service} group
 */
export function openSeek(group) {
  const topics = group.subscriptions
    .map((it) => it.topic)
    .filter((topic) => topic !== `tidings.timers.${group.name}`);
  /** @type {{ topic: string, to: string, emits: typeof EMITS.once, effect: OrProblem<Api.Seek> }} */
  const form = { topic: topics[0], to: '10m', emits: EMITS.once, effect: null };
  const appliesTwice = () => Boolean(group.keyed_state && form.effect?.redelivers);
  const path = /** @type {const} */ (`/v1/services/${group.name}/seek`);
  const body = () => ({
    topic: form.topic,
    to: /^\d+$/.test(form.to) ? new JsonText(String(BigInt(form.to))) : form.to,
    ...form.emits.fields,
  });
  const check = async () => {
    const asked = stringify(body());
    const effect = await request('POST', path, {
      ...body(),
      keep_state: true,
      dry_run: true,
    }).catch((problem) => ({
      problem,
    }));
    if (asked === stringify(body())) form.effect = effect;
    update();
  };
  /** @type {(name: string) => (event: FieldEvent) => void} */
  const set = (name) => (event) => {
    form[name] = event.target.value;
    check();
  };
  const emitsOption = (emits) => {
    const onchange = () => {
      form.emits = emits;
      check();
    };
    return h(
      'label.option',
      h('input', { type: 'radio', name: 'emits', checked: form.emits === emits, onchange }),
      h('span', emits.label),
    );
  };
  /** @param {OrProblem<Api.Seek>} seek */
  const effectText = ({
    problem,
    redelivers,
    silent,
    skips,
    discards_dead_letters: dead,
    also_discards: effects,
  }) => {
    if (problem) return problem.detail;
    let text = '';
    if (redelivers)
      text += `Redelivers ${count(redelivers, 'event')}.${emitsText(silent, form.emits)}`;
    text += cancelledText(form.effect);
    if (skips) text += ` Skips ${count(skips, 'pending event')}.`;
    if (dead) text += ` Deletes ${count(dead, 'dead letter')}.`;
    return (text + sideEffectsText(effects)).trim() || 'The service is already at this position.';
  };
  const onsubmit = onSubmit(() =>
    run(
      post(path, { ...body(), keep_state: appliesTwice() }),
      (result) => `${group.name} moved to ${result.topic}@${result.to}.`,
    ),
  );
  openDialog(() =>
    h(
      'form',
      { onsubmit },
      h('h2', `Move ${group.name} to another position`),
      h(
        'div.fields',
        h(
          'label',
          'Topic',
          h(
            'select',
            { onchange: set('topic') },
            topics.map((topic) => h('option', { key: topic }, topic)),
          ),
        ),
        h(
          'label',
          'Position: offset, start, end, time or age',
          h('input', { value: form.to, oninput: set('to') }),
        ),
      ),
      Object.values(EMITS).map(emitsOption),
      h(
        'p',
        { class: form.effect?.problem || form.effect?.skips ? 'warn' : '' },
        form.effect ? effectText(form.effect) : 'Counting…',
      ),
      appliesTwice()
        ? [
            h('p.warn', 'Redelivered events are applied to the state a second time.'),
            h(
              'p',
              h(
                'button.button',
                { type: 'button', onclick: () => openReset(group.name, form.emits) },
                'Reset the state instead…',
              ),
            ),
          ]
        : null,
      h(
        'code.command',
        command(
          `tidings service seek ${group.name} --topic ${form.topic} ${option('--to', form.to)}${appliesTwice() ? ' --keep-state' : ''}${form.emits.flag}`,
        ),
      ),
      buttons(appliesTwice() ? 'Keep the state and move' : 'Move', {
        isBad: appliesTwice(),
        isDisabled: !form.effect || Boolean(form.effect.problem),
      }),
    ),
  );
  check();
}

/** A size in the largest unit that keeps it exact, as the node reads it. */
function exactSize(n) {
  const units = { TiB: 2 ** 40, GiB: 2 ** 30, GB: 1e9, MiB: 2 ** 20, MB: 1e6, B: 1 };
  const [name, unit] = Object.entries(units).find(([, size]) => n % size === 0);
  return `${n / unit}${name}`;
}

/**
 * Changes how long and how much a topic keeps. The node previews the result.
 * @param {Api.Topic} topic
 */
export function openRetention({ name, retention }) {
  /** @type {{ age: string, bytes: string, effect: OrProblem<Api.TopicChange> }} */
  const form = {
    age: retention.is_default_age ? '' : retention.age,
    bytes: retention.bytes === null ? '' : exactSize(retention.bytes),
    effect: null,
  };
  const path = /** @type {const} */ (`/v1/topics/${name}`);
  const body = () => ({ age: form.age.trim() || 'default', bytes: form.bytes.trim() || 'default' });
  const check = async () => {
    const asked = stringify(body());
    form.effect = null;
    update();
    const effect = await request('PUT', `${path}?dry_run=true`, body()).catch((problem) => ({
      problem,
    }));
    if (asked === stringify(body())) form.effect = effect;
    update();
  };
  const field = (label, key, placeholder) => {
    /** @param {FieldEvent} event */
    const oninput = (event) => {
      form[key] = event.target.value;
      check();
    };
    return h('label', label, h('input', { value: form[key], placeholder, oninput }));
  };
  /** @param {OrProblem<Api.TopicChange>} change */
  const effectText = ({
    problem,
    expired_events: events,
    expired_bytes: size,
    also_discards: effects,
  }) =>
    problem?.detail ??
    (events
      ? `Deletes ${count(events, 'event')} (${bytes(size)}) now.${sideEffectsText(effects)} This cannot be undone.`
      : 'No events will be deleted now.');
  const onsubmit = onSubmit(() =>
    run(
      () => request('PUT', path, body()),
      () => `Retention updated for ${name}.`,
    ),
  );
  openDialog(() => {
    const { effect } = form;
    const isBad = Boolean(effect?.expired_events);
    return h(
      'form',
      { onsubmit },
      h('h2', `Retention for ${name}`),
      h(
        'div.fields',
        field('Age, such as 30d or forever', 'age', 'default'),
        field('Size, such as 10GiB', 'bytes', 'default'),
      ),
      h(
        'p',
        { class: effect?.problem || isBad ? 'warn' : '' },
        effect ? effectText(effect) : 'Counting…',
      ),
      h(
        'code.command',
        command(
          `tidings topic set ${name} --age ${quote(body().age)} --bytes ${quote(body().bytes)}`,
        ),
      ),
      buttons('Change', { isBad, isDisabled: !effect || Boolean(effect.problem) }),
    );
  });
  check();
}

/** @param {PayloadDraft} draft */
export function payloadEditor(draft) {
  const { error } = draft;
  /** @param {FieldEvent} event */
  const edit = (event) => {
    draft.text = event.target.value;
    update();
  };
  return [
    h('textarea', {
      value: draft.text,
      rows: 8,
      spellcheck: 'false',
      'aria-label': 'Payload',
      class: error ? 'bad' : '',
      oninput: edit,
    }),
    error ? h('p.bad', `Not valid JSON: ${error}`) : null,
  ];
}

/** Publishes an event, by default one like the last event of the topic. */
export async function openPublish(
  name = ownTopics().toSorted((a, b) => b.published_per_second - a.published_per_second)[0]?.name ??
    'users',
) {
  const end = topicNamed(name)?.end ?? 0;
  /** @type {Api.EventPage} */
  const page =
    end > 0
      ? await request('GET', `/v1/topics/${name}/events?before=${end}&limit=1`).catch(() => null)
      : null;
  /** @type {Partial<Api.Event>} */
  const last = page?.events[0] ?? {
    type: 'user.signed_up.v1',
    data: '{"user_id":"u-1","email":"ada@example.org"}',
  };
  openPublishLike({ ...last, topic: name });
}

/**
 * Publishes an event, starting from a copy of `model`.
 * @param {Partial<TopicEvent>} model
 */
export function openPublishLike(model) {
  const form = { topic: model.topic, type: model.type, key: model.key ?? '' };
  const draft = new PayloadDraft(hasJson(model) ? model.data : '{}');
  /** @type {(field: string) => (event: FieldEvent) => void} */
  const set = (field) => (event) => {
    form[field] = event.target.value;
    update();
  };
  const publish = async () => {
    const event = {
      type: form.type,
      data: new JsonText(draft.payload),
      ...(form.key ? { key: form.key } : {}),
    };
    const stored = await request('POST', `/v1/topics/${form.topic}/events`, event);
    location.hash = eventLink(stored);
    return stored;
  };
  const onsubmit = onSubmit(() =>
    run(
      publish,
      (stored) =>
        `Stored as ${[position(stored.topic, stored), ...(stored.warnings ?? [])].join(', but ')}.`,
    ),
  );
  openDialog(() => {
    const { error } = draft;
    const key = form.key ? ` ${option('--key', form.key)}` : '';
    return h(
      'form',
      { onsubmit },
      h('h2', 'Publish an event'),
      h(
        'div.fields',
        h('label', 'Topic', h('input', { value: form.topic, oninput: set('topic') })),
        h('label', 'Type', h('input', { value: form.type, oninput: set('type') })),
        h(
          'label',
          'Key',
          h('input', { value: form.key, placeholder: 'none: not ordered', oninput: set('key') }),
        ),
      ),
      payloadEditor(draft),
      h(
        'code.command',
        command(
          `tidings publish ${form.topic} ${error ? '…' : quote(draft.payload)} ${option('--type', form.type)}${key}`,
        ),
      ),
      buttons('Publish', { isDisabled: Boolean(error) }),
    );
  });
}
