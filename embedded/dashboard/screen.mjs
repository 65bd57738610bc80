// A terminal emulator for the xterm control sequences that shells, editors and monitors use. It produces rows of styled
// cells, which `shell.mjs` renders.

const PLAIN = Object.freeze({});
const MOST_HISTORY = 2000;
const LINES = { j: '┘', k: '┐', l: '┌', m: '└', n: '┼', q: '─', t: '├', u: '┤', v: '┴', w: '┬', x: '│', a: '▒', '`': '◆', '~': '·' };
const WIDE = /[\u1100-\u115f\u2e80-\ua4cf\uac00-\ud7a3\uf900-\ufaff\ufe30-\ufe6f\uff00-\uff60\uffe0-\uffe6]|\p{Emoji_Presentation}/u;
const JOINS = /^[\p{M}\u200d\ufe0f]$/u;
const SEQUENCE = /^\x1b(?:\[([?>=!<]?)([\d;:]*)[ -/]*([@-~])|\](?:[^\x07\x1b]*)(?:\x07|\x1b\\)|[P_^X][^\x1b]*\x1b\\|([()*+])(.)|#(.)|([^[\]P_^X()*+#]))/s;
/** An incomplete sequence, which the next chunk may complete. */
const UNFINISHED = /^\x1b(\[[ -?]*|[\]P_^X][^\x07\x1b]*\x1b?|[()*+#])?$/;
/** Maximum length of a control sequence. Longer incomplete sequences are dropped. */
const LONGEST = 4096;

export class Screen {
  /** `reply(text)` sends an answer to the program, which may ask where the cursor is. */
  constructor(columns, rows, reply = () => {}) {
    Object.assign(this, { columns, rows, reply, rest: '' });
    this.reset();
  }

  reset() {
    Object.assign(this, {
      history: [], x: 0, y: 0, top: 0, bottom: this.rows - 1, style: PLAIN, saved: null, other: null,
      drawing: false, wraps: true, cursor: true, applicationKeys: false, bracketedPaste: false, inserts: false,
    });
    this.lines = Array.from({ length: this.rows }, () => this.#blank());
  }

  #blank = () => Array.from({ length: this.columns }, () => this.#space());
  #space = () => ({ text: ' ', style: this.style?.background ? { background: this.style.background } : PLAIN });

  resize(columns, rows) {
    const fit = (lines) => {
      const fitted = lines.map((line) => [...line.slice(0, columns), ...Array.from({ length: Math.max(0, columns - line.length) }, this.#space)]);
      while (fitted.length > rows && fitted.length > this.y + 1) fitted.pop();
      while (fitted.length > rows) {
        const gone = fitted.shift();
        if (!this.other) this.history.push(gone);
        this.y = Math.max(0, this.y - 1);
      }
      this.columns = columns;
      while (fitted.length < rows) fitted.push(this.#blank());
      return fitted;
    };
    this.lines = fit(this.lines);
    if (this.other) this.other.lines = fit(this.other.lines);
    Object.assign(this, { rows, top: 0, bottom: rows - 1, x: Math.min(this.x, columns - 1), y: Math.min(this.y, rows - 1) });
  }

  write(text) {
    let left = this.rest + text;
    this.rest = '';
    while (left) {
      if (left[0] === '\x1b') {
        const found = SEQUENCE.exec(left);
        if (!found) {
          if (left.length < LONGEST && UNFINISHED.test(left)) {
            this.rest = left;
            return;
          }
          left = left.slice(1);
          continue;
        }
        this.#sequence(found);
        left = left.slice(found[0].length);
        continue;
      }
      const end = left.indexOf('\x1b');
      const plain = end < 0 ? left : left.slice(0, end);
      for (const character of plain) this.#character(character);
      left = left.slice(plain.length);
    }
  }

  #character(character) {
    switch (character) {
      case '\n': case '\v': case '\f': return this.#down();
      case '\r': this.x = 0; return undefined;
      case '\b': this.x = Math.max(0, Math.min(this.x, this.columns - 1) - 1); return undefined;
      case '\t': this.x = Math.min(this.columns - 1, (Math.floor(this.x / 8) + 1) * 8); return undefined;
      case '\x0e': this.drawing = true; return undefined;
      case '\x0f': this.drawing = false; return undefined;
      default: return character < ' ' || character === '\x7f' ? undefined : this.#put(character);
    }
  }

  #put(character) {
    if (JOINS.test(character)) {
      const before = this.lines[this.y][Math.max(0, this.x - 1)];
      if (before.text.length < 16) before.text += character;
      return;
    }
    const text = this.drawing ? LINES[character] ?? character : character;
    const width = text > '\u10ff' && WIDE.test(text) ? 2 : 1;
    if (this.x + width > this.columns) {
      if (this.wraps) {
        this.x = 0;
        this.#down();
      } else this.x = this.columns - width;
    }
    const line = this.lines[this.y];
    if (this.inserts) line.splice(this.x, 0, ...Array.from({ length: width }, this.#space));
    line[this.x] = { text, style: this.style };
    if (width === 2) line[this.x + 1] = { text: '', style: this.style };
    line.length = this.columns;
    this.x += width;
  }

  #down() {
    if (this.y === this.bottom) this.#scroll(this.top, 1);
    else this.y = Math.min(this.rows - 1, this.y + 1);
  }

  /** Moves lines from `from` to the bottom of the region up, or down where `count` is negative. */
  #scroll(from, count) {
    const steps = Math.min(Math.abs(count), this.bottom - from + 1);
    for (let step = 0; step < steps; step += 1) {
      if (count > 0) {
        const [gone] = this.lines.splice(from, 1);
        if (from === 0 && !this.other && this.history.push(gone) > MOST_HISTORY) this.history.shift();
        this.lines.splice(this.bottom, 0, this.#blank());
      } else {
        this.lines.splice(this.bottom, 1);
        this.lines.splice(from, 0, this.#blank());
      }
    }
  }

  #sequence([, mark, numbers, final, charset, which, , single]) {
    if (final) {
      const values = numbers.split(/[;:]/).map(Number);
      if (mark === '?' && (final === 'h' || final === 'l')) return values.forEach((value) => this.#mode(value, final === 'h'));
      return mark ? undefined : this.#control(final, values);
    }
    if (charset === '(') this.drawing = which === '0';
    switch (single) {
      case '7': this.saved = { x: this.x, y: this.y, style: this.style }; break;
      case '8': this.#restore(); break;
      case 'D': this.#down(); break;
      case 'E': this.x = 0; this.#down(); break;
      case 'M': if (this.y === this.top) this.#scroll(this.top, -1); else this.y = Math.max(0, this.y - 1); break;
      case 'c': this.reset(); break;
      default:
    }
    return undefined;
  }

  #restore() {
    const { x, y, style } = this.saved ?? { x: 0, y: 0, style: PLAIN };
    this.#move(x, y);
    this.style = style;
  }

  #move(x, y) {
    this.x = Math.max(0, Math.min(this.columns - 1, x));
    this.y = Math.max(0, Math.min(this.rows - 1, y));
  }

  #mode(mode, on) {
    if (mode === 1) this.applicationKeys = on;
    if (mode === 7) this.wraps = on;
    if (mode === 25) this.cursor = on;
    if (mode === 2004) this.bracketedPaste = on;
    if (![47, 1047, 1049].includes(mode) || on === Boolean(this.other)) return;
    if (on) {
      this.other = { lines: this.lines, x: this.x, y: this.y, style: this.style };
      this.lines = Array.from({ length: this.rows }, () => this.#blank());
    } else {
      Object.assign(this, this.other, { other: null, top: 0, bottom: this.rows - 1 });
      this.#move(this.x, this.y);
    }
  }

  #erase(line, from, to) {
    for (let x = Math.max(0, from); x < Math.min(to, this.columns); x += 1) line[x] = this.#space();
  }

  #control(final, values) {
    const first = values[0];
    const count = Math.min(first || 1, 10_000);
    const x = Math.min(this.x, this.columns - 1);
    const line = this.lines[this.y];
    switch (final) {
      case 'A': this.#move(x, Math.max(this.y >= this.top ? this.top : 0, this.y - count)); break;
      case 'B': case 'e': this.#move(x, Math.min(this.y <= this.bottom ? this.bottom : this.rows, this.y + count)); break;
      case 'C': case 'a': this.#move(x + count, this.y); break;
      case 'D': this.#move(x - count, this.y); break;
      case 'E': this.#move(0, this.y + count); break;
      case 'F': this.#move(0, this.y - count); break;
      case 'G': case '`': this.#move(count - 1, this.y); break;
      case 'd': this.#move(x, count - 1); break;
      case 'H': case 'f': this.#move((values[1] || 1) - 1, count - 1); break;
      case 'J':
        if (first === 3) this.history = [];
        this.lines.forEach((one, y) => {
          if (first === 2 || (first === 1 ? y < this.y : !first && y > this.y)) this.#erase(one, 0, this.columns);
        });
        if (first < 2) this.#erase(line, first ? 0 : x, first ? x + 1 : this.columns);
        break;
      case 'K': this.#erase(line, first ? 0 : x, first === 1 ? x + 1 : this.columns); break;
      case 'X': this.#erase(line, x, x + count); break;
      case 'P':
        line.splice(x, count);
        while (line.length < this.columns) line.push(this.#space());
        break;
      case '@':
        line.splice(x, 0, ...Array.from({ length: Math.min(count, this.columns) }, this.#space));
        line.length = this.columns;
        break;
      case 'L': if (this.y >= this.top && this.y <= this.bottom) this.#scroll(this.y, -count); break;
      case 'M': if (this.y >= this.top && this.y <= this.bottom) this.#delete(count); break;
      case 'S': this.#scroll(this.top, count); break;
      case 'T': this.#scroll(this.top, -count); break;
      case 'r':
        this.top = Math.min(count, this.rows) - 1;
        this.bottom = Math.max(this.top, Math.min(values[1] || this.rows, this.rows) - 1);
        this.#move(0, 0);
        break;
      case 's': this.saved = { x, y: this.y, style: this.style }; break;
      case 'u': this.#restore(); break;
      case 'h': case 'l': if (first === 4) this.inserts = final === 'h'; break;
      case 'm': this.style = styled(this.style, values); break;
      case 'n': if (first === 6) this.reply(`\x1b[${this.y + 1};${x + 1}R`); else if (first === 5) this.reply('\x1b[0n'); break;
      case 'c': this.reply('\x1b[?1;2c'); break;
      default:
    }
  }

  /** Deletes lines at the cursor, without adding them to the scrollback. */
  #delete(count) {
    for (let step = 0; step < Math.min(count, this.bottom - this.y + 1); step += 1) {
      this.lines.splice(this.y, 1);
      this.lines.splice(this.bottom, 0, this.#blank());
    }
  }
}

const FLAGS = { 1: 'bold', 2: 'dim', 3: 'italic', 4: 'underline', 7: 'inverse', 8: 'hidden', 9: 'struck' };
const ENDS = { 22: ['bold', 'dim'], 23: ['italic'], 24: ['underline'], 27: ['inverse'], 28: ['hidden'], 29: ['struck'] };

/** Applies the parameters of an SGR sequence. Colours are `c0` to `c15`, or CSS colours. */
export function styled(before, values) {
  let style = { ...before };
  for (let at = 0; at < values.length; at += 1) {
    const value = values[at];
    if (!value) style = {};
    else if (FLAGS[value]) style[FLAGS[value]] = true;
    else if (ENDS[value]) for (const flag of ENDS[value]) delete style[flag];
    else if (value === 39) delete style.colour;
    else if (value === 49) delete style.background;
    else if (value === 38 || value === 48) {
      const into = value === 38 ? 'colour' : 'background';
      if (values[at + 1] === 5) {
        style[into] = indexed(values[at + 2]);
        at += 2;
      } else if (values[at + 1] === 2) {
        style[into] = `rgb(${values.slice(at + 2, at + 5).map((part) => Math.min(255, part || 0)).join(' ')})`;
        at += 4;
      }
    } else if (value >= 30 && value < 38) style.colour = `c${value - 30}`;
    else if (value >= 40 && value < 48) style.background = `c${value - 40}`;
    else if (value >= 90 && value < 98) style.colour = `c${value - 82}`;
    else if (value >= 100 && value < 108) style.background = `c${value - 92}`;
  }
  return Object.freeze(style);
}

function indexed(index = 0) {
  if (index < 16) return `c${index}`;
  if (index >= 232) return `rgb(${Array(3).fill(8 + (Math.min(index, 255) - 232) * 10).join(' ')})`;
  const cube = index - 16;
  const part = (step) => (step ? 55 + step * 40 : 0);
  return `rgb(${[Math.floor(cube / 36), Math.floor(cube / 6) % 6, cube % 6].map(part).join(' ')})`;
}

const KEYS = { Enter: '\r', Backspace: '\x7f', Tab: '\t', Escape: '\x1b', Insert: '\x1b[2~', Delete: '\x1b[3~', PageUp: '\x1b[5~', PageDown: '\x1b[6~',
  F1: '\x1bOP', F2: '\x1bOQ', F3: '\x1bOR', F4: '\x1bOS', F5: '\x1b[15~', F6: '\x1b[17~', F7: '\x1b[18~', F8: '\x1b[19~', F9: '\x1b[20~', F10: '\x1b[21~' };
const ARROWS = { ArrowUp: 'A', ArrowDown: 'B', ArrowRight: 'C', ArrowLeft: 'D', Home: 'H', End: 'F' };

/** The bytes that a key sends; null if the browser should handle it. */
export function typed({ key, ctrlKey, altKey, metaKey, shiftKey }, applicationKeys) {
  if (metaKey) return null;
  if (ARROWS[key]) {
    const modifier = 1 + (shiftKey ? 1 : 0) + (altKey ? 2 : 0) + (ctrlKey ? 4 : 0);
    if (modifier > 1) return `\x1b[1;${modifier}${ARROWS[key]}`;
    return `\x1b${applicationKeys ? 'O' : '['}${ARROWS[key]}`;
  }
  if (key === 'Tab' && shiftKey) return '\x1b[Z';
  if (KEYS[key]) return (altKey ? '\x1b' : '') + KEYS[key];
  if ([...key].length !== 1) return null;
  if (ctrlKey && !altKey) {
    // Copying and pasting keep their usual keys, with Shift.
    if (shiftKey) return null;
    const code = key.toUpperCase().charCodeAt(0);
    if (key === ' ') return '\0';
    return code >= 64 && code < 96 ? String.fromCharCode(code - 64) : null;
  }
  return (altKey && !ctrlKey ? '\x1b' : '') + key;
}
