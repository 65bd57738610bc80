// Checks the JSDoc types of the files in the arguments, which are relative to the repository root.
//
// The tsc command also reports errors in every imported file. This script uses the same compiler, but reports errors
// only in the given files, so that they can import the files in unchecked.txt.

import { join } from 'node:path';
import ts from 'typescript';

/** @type {ts.CompilerOptions} */
const OPTIONS = {
  allowJs: true,
  checkJs: true,
  strict: true,
  noEmit: true,
  target: ts.ScriptTarget.ES2023,
  module: ts.ModuleKind.Preserve,
  moduleDetection: ts.ModuleDetectionKind.Force,
  typeRoots: [join(import.meta.dirname, 'node_modules/@types')],
};

/**
 * @param {string[]} files
 * @param {string[]} types The packages of `@types` whose declarations are visible.
 * @returns {ts.Diagnostic[]}
 */
function check(files, types) {
  if (files.length === 0) return [];
  const program = ts.createProgram(files, { ...OPTIONS, types });
  return files.flatMap((file) => {
    const source = program.getSourceFile(file);
    if (!source) throw new Error(`cannot read ${file}`);
    return ts.getPreEmitDiagnostics(program, source);
  });
}

const files = process.argv.slice(2);
const browserFiles = files.filter((file) => file.startsWith('embedded/'));
const nodeFiles = files.filter((file) => !browserFiles.includes(file));
const errors = [...check(browserFiles, []), ...check(nodeFiles, ['node'])];
process.stderr.write(
  ts.formatDiagnostics(errors, {
    getCanonicalFileName: (name) => name,
    getCurrentDirectory: () => process.cwd(),
    getNewLine: () => '\n',
  }),
);
process.exitCode = errors.length > 0 ? 1 : 0;
