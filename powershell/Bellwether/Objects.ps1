# Turns the API's JSON into pipeline objects, and finds the objects that a parameter names.

# Fields whose keys are data, and so keep their spelling.
$script:MapFields = 'tags', 'values', 'measures', 'managed_disks', 'anti_affinity', 'affinity', 'not_returned', 'node_releases',
'networks', 'addresses'
# Fields that hold a time in Unix milliseconds, and the names of their DateTime properties.
$script:TimeFields = @{
    at_ms = 'Time'; created_at_ms = 'Created'; ended_at_ms = 'Ended'; expires_ms = 'Expires'; last_backup_ms = 'LastBackup'
}
$script:PropertyNames = @{}

function Get-PropertyName([string] $Field) {
    $words = foreach ($word in $Field.Split('_')) {
        switch ($word) {
            mib { 'MiB' }
            vm { 'VM' }
            vms { 'VMs' }
            default { [cultureinfo]::InvariantCulture.TextInfo.ToTitleCase($word) }
        }
    }
    -join $words
}

function ConvertTo-Object([Collections.IDictionary] $Json, [string] $Type) {
    $properties = [ordered]@{}
    if ($Type) { $properties.PSTypeName = "Bellwether.$Type" }
    foreach ($entry in $Json.GetEnumerator()) {
        $field, $value = $entry.Key, $entry.Value
        if ($script:TimeFields.ContainsKey($field)) {
            $properties[$script:TimeFields[$field]] = $value ? [DateTimeOffset]::FromUnixTimeMilliseconds($value).LocalDateTime : $null
            continue
        }
        if ($value -is [Collections.IDictionary]) {
            if ($field -notin $script:MapFields) { $value = ConvertTo-Object $value }
        }
        elseif ($value -is [Collections.IList] -and $value.Count -and $value[0] -is [Collections.IDictionary]) {
            $value = @(foreach ($item in $value) { ConvertTo-Object $item })
        }
        if (-not $script:PropertyNames.ContainsKey($field)) { $script:PropertyNames[$field] = Get-PropertyName $field }
        $properties[$script:PropertyNames[$field]] = $value
    }
    [pscustomobject] $properties
}

# The fields of the specification become properties of the VM itself.
function ConvertTo-VM([Collections.IDictionary] $Json) {
    $flat = [ordered]@{}
    foreach ($entry in @($Json.spec.GetEnumerator()) + @($Json.GetEnumerator())) {
        if ($entry.Key -ne 'spec') { $flat[$entry.Key] = $entry.Value }
    }
    ConvertTo-Object $flat VM
}

function Test-Name([string] $Name, [string[]] $Patterns) {
    foreach ($pattern in $Patterns) { if ($Name -like $pattern) { return $true } }
    -not $Patterns
}

function Read-VM([string] $Key) { ConvertTo-VM (Invoke-Api GET (Format-Path '/vms/{0}' $Key)) }

# A name without wildcards must exist. A pattern may match nothing.
function Find-VM([string] $Name, [hashtable] $Query = @{}) {
    if (-not [WildcardPattern]::ContainsWildcardCharacters($Name)) { return Read-VM $Name }
    Get-Paged /vms vms $Query | ForEach-Object { if ($_.spec.name -like $Name) { ConvertTo-VM $_ } }
}

function Read-Node([string] $Key) { ConvertTo-Object (Invoke-Api GET (Format-Path '/nodes/{0}' $Key)) Node }

function Find-Node([string] $Name) {
    if (-not [WildcardPattern]::ContainsWildcardCharacters($Name)) { return Read-Node $Name }
    Get-Paged /nodes nodes | ForEach-Object { if ($_.name -like $Name) { ConvertTo-Object $_ Node } }
}

# Runs a block for each VM or node among objects, names and patterns. A failure affects only its own item.
function Invoke-ForEach($Cmdlet, [ValidateSet('VM', 'Node')] [string] $Kind, [object[]] $Items, [scriptblock] $Action) {
    foreach ($item in $Items) {
        $isObject = $item.PSObject.TypeNames -contains "Bellwether.$Kind"
        $found = $isObject ? $item : (Invoke-Reported $Cmdlet $item { & "Find-$Kind" "$item" })
        foreach ($one in $found) { Invoke-Reported $Cmdlet $one { & $Action $one } }
    }
}

# Whether -WhatIf or -Confirm is in effect.
function Test-Preview { $WhatIfPreference -or "$ConfirmPreference" -in 'Low', 'Medium' }
