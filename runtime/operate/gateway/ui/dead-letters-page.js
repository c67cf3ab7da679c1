// Dead letters: what failed for good, and how can it be fixed?

import { answersView, hasAnswers } from './answers-view.js';
import { h } from './dom.js';
import { eventName } from './event-names.js';
import { inSteps, openDiscard, openRedrive, run } from './dialogs.js';
import { command, count, eventLink, number, offsetOf, position, quote, since } from './format.js';
import { JsonText } from './json.js';
import { hasJson, PayloadDraft, payloadLine, summary } from './payload.js';
import { stackView, stepsView } from './steps-view.js';
import { colour, get, request, update } from './store.js';

const REASONS = {
  fatal: 'fatal error',
  attempts_exhausted: 'all attempts failed',
  undecodable: 'cannot be decoded',
  operator: 'dead-lettered by an operator',
  process_crashed: 'its handler crashed the process',
  waited_too_long: 'it waited too long',
  wrong_topic: 'its type belongs to another topic',
  unstorable: 'its result cannot be stored',
};
/**
 * A redrive would deliver such an event from the same wrong topic again.
 * @param {Api.DeadLetter} letter
 */
const isMisplaced = ({ reason }) => reason === 'wrong_topic';
const SHOWN = 6;
/**
 * After a redrive nothing is chosen, so that a second click does not redrive another one.
 * @type {{ path: string, data: unknown, draft: PayloadDraft, steps: Api.StepsChoice, isDone: boolean }}
 */
const editor = { path: '', data: null, draft: null, steps: null, isDone: false };

export function deadLettersPage(group, topic, offset) {
  const { value, error } = get('/v1/dead', 1500);
  if (!value) return h('p.soft', { key: 'loading' }, error?.detail ?? 'Loading…');
  const letters = value.dead_letters;
  if (!letters.length) {
    return h(
      'div',
      { key: 'none' },
      h('div.title', h('h1', 'Dead letters')),
      h(
        'div.empty',
        h('b', 'No dead letters.'),
        'An event becomes a dead letter when all its attempts fail or its handler returns a fatal error. It is stored with its payload and the error until you redrive or discard it.',
      ),
    );
  }
  const classes = [
    ...Map.groupBy(letters, (letter) =>
      JSON.stringify([letter.service, letter.reason, letter.message]),
    ).values(),
  ];
  const named = letters.find(
    (letter) =>
      letter.service === group && letter.topic === topic && offsetOf(letter.event) === offset,
  );
  if (topic) editor.isDone = false;
  const chosen = named ?? (innerWidth > 900 && !topic && !editor.isDone ? classes[0][0] : null);
  return h(
    'div',
    { key: 'dead letters' },
    h(
      'div.title',
      h('h1', 'Dead letters'),
      h('span.soft', `${number(letters.length + value.more)}, grouped by error`),
    ),
    value.more
      ? h(
          'p.notice',
          `Showing the first ${number(letters.length)}. To redrive all of a service's dead letters at a limited rate: `,
          h('code', command(`tidings dead redrive ${letters[0].service} --all --rate 100`)),
        )
      : null,
    topic && !named
      ? h(
          'p.notice',
          `${position(topic, { offset })} is not a dead letter in ${group}. It may have been redriven or discarded.`,
        )
      : null,
    h(
      'div.columns',
      { class: named ? 'has-choice' : '' },
      h(
        'div',
        classes.map((list) => classView(list, chosen)),
      ),
      chosen ? letterView(chosen) : null,
    ),
  );
}

/** @param {Api.DeadLetter[]} list */
function classView(list, chosen) {
  const [{ service: group, reason, message }] = list;
  const where = { where: { reason, error: message } };
  const [action, open] = isMisplaced(list[0]) ? ['Discard', openDiscard] : ['Redrive', openRedrive];
  return h(
    'section.entry',
    { key: JSON.stringify([group, reason, message]) },
    h(
      'header',
      h('b', message || REASONS[reason] || reason),
      h(
        'button.button',
        { onclick: () => open(group, where) },
        list.length > 1 ? `${action} all ${list.length}` : action,
      ),
    ),
    h('p.soft', `${group}: ${REASONS[reason] ?? reason}`),
    h(
      'ul.links',
      list
        .slice(0, SHOWN)
        .map((letter) =>
          h(
            'li',
            { key: position(letter.topic, letter.event) },
            h(
              'a',
              { href: linkTo(letter), 'aria-current': letter === chosen ? 'true' : null },
              h('span.code', position(letter.topic, letter.event)),
              h('span.soft.cut.payload', summary(letter.event)),
              h('span.soft', since(letter.dead_at)),
            ),
          ),
        ),
    ),
    list.length > SHOWN ? h('span.soft', `and ${number(list.length - SHOWN)} more`) : null,
  );
}

/** @param {Api.DeadLetter} letter */
const linkTo = ({ service: group, topic, event }) => `#/dead/${group}/${topic}/${offsetOf(event)}`;

/** Either answer can do harm, so none is chosen in advance. */
function stepsChoice(nSteps) {
  const option = (value, name, text) => {
    const onchange = () => {
      editor.steps = value;
      update();
    };
    const input = { type: 'radio', name: 'steps', checked: editor.steps === value, onchange };
    return h('label', h('input', input), h('span', h('b', name), h('span.soft', ` ${text}`)));
  };
  return h(
    'fieldset.choice',
    { key: 'choice' },
    h('legend', `Keep the ${count(nSteps, 'recorded step')}?`),
    option(
      'keep',
      'Keep the steps.',
      'Successful steps keep their results for the old payload. A failed step runs again, unless the handler has acted on its failure.',
    ),
    option(
      'discard',
      'Discard the steps.',
      'All calls run again with new idempotency keys, so their effects can happen twice.',
    ),
  );
}

/** @param {Api.DeadLetter} letter */
function letterView(letter) {
  const { service: group, topic, event, message, attempts, original, reason } = letter;
  const path = /** @type {const} */ (`/v1/services/${group}/dead/${topic}/${offsetOf(event)}`);
  const isJson = hasJson(event);
  // Somebody else may have replaced the payload. What is being typed here is kept.
  if (editor.path !== path || (editor.data !== event.data && !editor.draft.isEdited))
    Object.assign(editor, {
      path,
      data: event.data,
      draft: new PayloadDraft(event.data),
      steps: null,
    });
  const { draft } = editor;
  const { error, isEdited } = draft;
  const asksAboutSteps = isEdited && Boolean(letter.steps?.length);
  const steps = asksAboutSteps ? editor.steps : undefined;
  const text = isJson ? draft.text : event.data_base64;
  const one = { events: [{ topic, partition: event.partition, offset: event.offset }] };
  const where = position(topic, event);
  const failsAgain = !isEdited && !original && ['fatal', 'undecodable'].includes(reason);
  const remedy = hasAnswers(topic, event) ? 'the handler' : 'the payload or the handler';
  const redrive = () =>
    run(
      async () => {
        if (isEdited) {
          const data = new JsonText(draft.payload);
          const isNull = draft.payload.trim() === 'null';
          await request('PUT', path, { data, data_is_null: isNull, steps });
        }
        const result = await inSteps(`/v1/services/${group}/dead/redrive`, one, 'redriven');
        Object.assign(editor, { path: '', isDone: true });
        location.hash = '#/dead';
        return result;
      },
      ({ redriven }) => `${count(redriven, 'event')} redriven to ${group}.`,
    );
  /** @param {FieldEvent} input */
  const edit = (input) => {
    draft.text = input.target.value;
    update();
  };
  const commands = [
    isEdited
      ? `tidings dead edit ${group} ${where} ${error ? '…' : quote(draft.payload)}${asksAboutSteps ? ` --steps ${steps ?? '…'}` : ''}`
      : null,
    isMisplaced(letter)
      ? `tidings dead discard ${group} ${where} --dry-run`
      : `tidings dead redrive ${group} ${where}`,
  ];
  return h(
    'section.sheet',
    { key: path, class: colour(topic) },
    h('div.title', h('h2', eventName(event)), h('a.code', { href: eventLink(event) }, where)),
    h('p.bad', message),
    h(
      'p.soft',
      `Dead-lettered in ${group} ${since(letter.dead_at)} ago, after ${count(attempts, 'attempt')}.`,
    ),
    stackView(letter.trace),
    stepsView(letter),
    h('textarea', {
      key: 'payload',
      value: text,
      rows: Math.min(16, text.split('\n').length + 1),
      spellcheck: 'false',
      readonly: !isJson || isMisplaced(letter) || hasAnswers(topic, event),
      'aria-label': 'Payload',
      class: error ? 'bad' : '',
      oninput: edit,
    }),
    error
      ? h('p.bad', `Not valid JSON: ${error}`)
      : original
        ? h('p.soft', 'Edited. As published: ', h('span.code.as-sent', payloadLine(original)))
        : null,
    asksAboutSteps ? stepsChoice(letter.steps.length) : null,
    answersView(topic, event),
    failsAgain ? h('p.soft', `It will fail again unless you change ${remedy}.`) : null,
    isMisplaced(letter)
      ? h(
          'p.soft',
          'The service accepts this type only from another topic. Publish the event there, and discard this dead letter.',
        )
      : null,
    h(
      'div.actions',
      isMisplaced(letter)
        ? null
        : h(
            'button.button.primary',
            { disabled: Boolean(error) || steps === null, onclick: redrive },
            isEdited ? 'Save and redrive' : 'Redrive',
          ),
      isEdited
        ? h(
            'button.button',
            {
              onclick: () => {
                draft.text = draft.initial;
                update();
              },
            },
            'Undo',
          )
        : null,
      h('button.button.bad', { onclick: () => openDiscard(group, one) }, 'Discard…'),
    ),
    h('code.command', commands.filter(Boolean).map(command).join('\n')),
  );
}
