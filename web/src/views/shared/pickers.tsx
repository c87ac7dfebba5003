import { useState } from 'preact/hooks';
import { SelectField, TextField, type Bound, type FieldProps, type Option } from '../../ui';

const DAYS = ['Sunday', 'Monday', 'Tuesday', 'Wednesday', 'Thursday', 'Friday', 'Saturday'];
/** By the last three fields of a cron expression. */
const REPEATS = new Map([
  ['* * *', 'Every day'],
  ['* * 1-5', 'Monday to Friday'],
  ...DAYS.map((day, at) => [`* * ${at}`, `Every ${day}`] as const),
  ['1 * *', 'The first of each month'],
]);
const ALIASES = new Map([
  ['@daily', '0 0 * * *'],
  ['@weekly', '0 0 * * 0'],
  ['@monthly', '0 0 1 * *'],
]);

function parse(schedule: string) {
  const [, minute = '30', hour = '2', days = ''] = /^(\d+) (\d+) (.*)$/.exec(ALIASES.get(schedule) ?? schedule) ?? [];
  return { days: REPEATS.has(days) ? days : '', time: `${hour.padStart(2, '0')}:${minute.padStart(2, '0')}` };
}

export function describeSchedule(schedule: string): string {
  const { days, time } = parse(schedule);
  return days ? `${REPEATS.get(days)} at ${time}` : schedule;
}

export function SchedulePicker({ label, required, field, value, onChange }: FieldProps<string>) {
  const { days, time } = parse(value);
  const [isCron, setCron] = useState(!days && !['', '@hourly'].includes(value));
  const write = (at: string, on: string) => onChange(`${at.split(':').map(Number).reverse().join(' ')} ${on}`);
  const choose = (choice: string) => {
    setCron(choice === 'cron');
    if (REPEATS.has(choice)) write(time, choice);
    else if (choice !== 'cron') onChange(choice);
  };
  const options: Option[] = [['', 'Never'], ['@hourly', 'Every hour'], ...REPEATS, ['cron', 'A cron expression']];
  return (
    <div class="fields">
      <SelectField
        label={label}
        options={options.slice(required ? 1 : 0)}
        value={isCron ? 'cron' : days || value}
        onChange={choose}
      />
      {isCron && (
        <TextField
          field={field}
          label="Expression"
          required
          placeholder="30 2 * * *"
          value={value}
          onChange={onChange}
        />
      )}
      {!isCron && days && (
        <TextField label="At" type="time" required value={time} onChange={(at) => at && write(at, days)} />
      )}
    </div>
  );
}

export function TimeZoneField(bound: Bound<string>) {
  const zones = new Set([bound.value || 'UTC', 'UTC', ...Intl.supportedValuesOf('timeZone')]);
  return <SelectField label="Time zone" options={[...zones]} {...bound} value={bound.value || 'UTC'} />;
}
