# Failures are thrown as BellwetherException, and each command turns them into error records of its own.

$script:ErrorCategories = @{
    not_found           = 'ObjectNotFound'
    already_exists      = 'ResourceExists'
    invalid_argument    = 'InvalidArgument'
    failed_precondition = 'InvalidOperation'
    unauthenticated     = 'AuthenticationError'
    code_required       = 'AuthenticationError'
    permission_denied   = 'PermissionDenied'
    resource_exhausted  = 'QuotaExceeded'
    rate_limited        = 'LimitsExceeded'
    no_quorum           = 'ResourceUnavailable'
    not_connected       = 'ConnectionError'
    unreachable         = 'ConnectionError'
    untrusted           = 'SecurityError'
    timeout             = 'OperationTimeout'
}

function Get-Failure([string] $Code, [string] $Message, [string] $Remedy) {
    [BellwetherException]::new($Code, $Message, $Remedy)
}

function Invoke-FileAction([string] $File, [scriptblock] $Action) {
    try { & $Action }
    catch [IO.IOException], [UnauthorizedAccessException] {
        throw (Get-Failure invalid_argument "cannot use ${File}: $($_.Exception.GetBaseException().Message)" 'check the path and its permissions')
    }
}

function ConvertTo-ErrorRecord($Failure, $Target) {
    $category = $script:ErrorCategories[$Failure.Code] ?? 'NotSpecified'
    $record = [Management.Automation.ErrorRecord]::new($Failure, $Failure.Code, $category, $Target)
    $text = "$($Failure.Message) [$($Failure.Code)]"
    $record.ErrorDetails = $Failure.Remedy ? "$text Remedy: $($Failure.Remedy)" : $text
    $record
}

# Runs the work for one item. Its failure does not stop the pipeline, unless -ErrorAction says so.
function Invoke-Reported($Cmdlet, $Target, [scriptblock] $Work) {
    # A module does not inherit the preferences of the script that calls it, so that script's -WhatIf would be ignored.
    foreach ($option in 'WhatIf', 'Confirm', 'ErrorAction') {
        if ($Cmdlet.MyInvocation.BoundParameters.ContainsKey($option)) { continue }
        $preference = "${option}Preference"
        Set-Variable $preference $Cmdlet.GetVariableValue($preference) -WhatIf:$false -Confirm:$false
    }
    try { & $Work }
    catch [BellwetherException] { $Cmdlet.WriteError((ConvertTo-ErrorRecord $_.Exception $Target)) }
}
